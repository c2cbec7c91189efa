"""Reads and loads one rank's part of a DeepSpeed engine, for `es.MemoryCheckpointer`.

The engine's own `state_dict()` has neither the optimizer nor the float32 master weights, and its
`save_checkpoint()` makes many collectives. So this file accesses the engine's attributes directly.
"""

import math
import sys
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from everstep.errors import ConfigError
from everstep.signatures import signature_of
from everstep.state.contents import tags
from everstep.state.contents.differences import require_equal, shapes_in
from everstep.state.contents.modules import is_partitioned, module_adapter
from everstep.state.contents.optimizers import OptimizerAdapter, unwrapped
from everstep.state.contents.partitions import describe
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.optimizers import parameters_of

_COUNTERS = ("global_steps", "global_samples", "skipped_steps", "micro_steps")
# These entries of the optimizer's state describe its layout, which a new engine has too.
_LAYOUT = ("zero_stage", "param_slice_mappings", "universal_checkpoint_info")
# The optimizers have their master weights under one of these keys.
_MASTERS = (
    "single_partition_of_fp32_groups",
    "fp32_flat_groups",
    "fp32_groups_flat",
    "fp32_groups",
)
# DeepSpeed's wrappers around a torch optimizer. Their subclasses are not supported, since those
# update the weights in the background, or in another process.
_WRAPPERS = (
    *("DeepSpeedZeroOptimizer", "DeepSpeedZeroOptimizer_Stage3"),
    *("BF16_Optimizer", "FP16_Optimizer", "FP16_UnfusedOptimizer"),
)


class EngineAdapter:
    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._module = module_adapter(engine.module)

    def state(self) -> Tagged:
        engine = self._engine
        content = {
            "module": self._module.state(),
            "optimizer": self._optimizer_state(),
            "counters": {name: getattr(engine, name) for name in _COUNTERS},
            "parts": {name: part.state_dict() for name, part in parts_of(engine).items()},
        }
        partitions, feature = describe(engine)
        tag = tags.EngineTag(
            stage=int(engine.zero_optimization_stage()),
            accumulation=int(engine.gradient_accumulation_steps()),
            partitions=partitions,
            feature=feature,
        )
        return Tagged(tag, content)

    def load(self, saved: Tagged, path: str) -> None:
        """Load the module, optimizer, scheduler and counters. Under ZeRO-3 this is a collective."""
        engine = self._engine
        content = saved.content
        own = self.state()
        require_equal({path: f"at stage {saved.tag.stage}"}, {path: f"at stage {own.tag.stage}"})
        require_equal(_outline(content, path), _outline(own.content, path))

        # ZeRO-3 keeps gathered copies of some parameters. The prologue and epilogue renew them.
        is_stage_3 = hasattr(engine.optimizer, "checkpoint_event_prologue")
        if is_stage_3:
            engine.optimizer.checkpoint_event_prologue()
        elif hasattr(engine.optimizer, "partition_all_parameters"):
            engine.optimizer.partition_all_parameters()
        self._module.load(content["module"], f"{path}.module")
        if _is_wrapper(engine.optimizer):
            _load_wrapper(engine.optimizer, content["optimizer"])
        elif content["optimizer"] is not None:
            self._torch_optimizer().load(content["optimizer"], f"{path}.optimizer")
        if is_stage_3:
            engine.optimizer.checkpoint_event_epilogue()

        for name, part in parts_of(engine).items():
            part.load_state_dict(content["parts"][name])
        for name in _COUNTERS:
            setattr(engine, name, content["counters"][name])
        if saved.tag.accumulation not in (0, own.tag.accumulation):
            # The engine steps whenever its accumulation divides this count. The script may yet
            # return to the saved accumulation, with `set_train_batch_size()`.
            both = math.lcm(saved.tag.accumulation, own.tag.accumulation)
            engine.micro_steps -= engine.micro_steps % both

    def _torch_optimizer(self) -> OptimizerAdapter:
        return OptimizerAdapter(self._engine.optimizer, {"module": self._engine.module})

    def _optimizer_state(self) -> object:
        """Return the state of DeepSpeed's wrapper, or else of the torch optimizer, or None."""
        optimizer = self._engine.optimizer
        if not _is_wrapper(optimizer):
            return None if optimizer_of(self._engine) is None else self._torch_optimizer().state()
        state = {key: it for key, it in optimizer.state_dict().items() if key not in _LAYOUT}
        if "loss_scaler" in state:
            # The scaler is an object. `_load_wrapper` puts its scalars into the new engine's own.
            attributes = vars(state["loss_scaler"]).items()
            state["loss_scaler"] = {name: it for name, it in attributes if type(it) in SCALARS}
        return state


def is_engine(value: object) -> bool:
    module = sys.modules.get("deepspeed.runtime.engine")
    return module is not None and issubclass(type(value), module.DeepSpeedEngine)


def optimizer_of(engine: Any) -> torch.optim.Optimizer | None:
    """Return the torch optimizer that the engine steps, or None if it does not train."""
    optimizer = unwrapped(engine.optimizer)
    return optimizer if isinstance(optimizer, torch.optim.Optimizer) else None


def is_optimizer_of(engine: Any, value: object) -> bool:
    is_optimizer = isinstance(value, torch.optim.Optimizer) or _is_wrapper(value)
    return is_optimizer and unwrapped(value) is optimizer_of(engine)


def parts_of(engine: Any) -> dict[str, Any]:
    """Return the engine's other objects that have a state."""
    parts = {
        "scheduler": engine.lr_scheduler,
        "scaler": getattr(engine, "torch_autocast_z0_gradscaler", None)
        or getattr(engine.optimizer, "torch_autocast_gradscaler", None),
        "random_ltd": getattr(engine, "random_ltd_scheduler", None),
    }
    return {name: part for name, part in parts.items() if hasattr(part, "state_dict")}


def trained_by(engine: Any) -> list[torch.Tensor]:
    """Return the tensors that the engine's optimizer updates on this rank."""
    optimizer = optimizer_of(engine)
    if optimizer is None:
        return []
    # ZeRO-3 gives the parameters to the optimizer only while that steps.
    return list(getattr(engine.optimizer, "fp32_partitioned_groups_flat", parameters_of(optimizer)))


def is_accumulating(engine: Any) -> bool:
    """Return whether the engine holds gradients for its next step, which are not saved."""
    # A trainer that sets the boundaries itself does not count its micro steps here.
    counts = getattr(engine, "_is_gradient_accumulation_boundary", None) is None
    is_managed = getattr(engine, "managed_gradient_accumulation", lambda: True)()
    return bool(counts and is_managed and engine.micro_steps % engine.gradient_accumulation_steps())


def check_engines(objects: Mapping[str, Any]) -> None:
    """Raise ConfigError for an engine that cannot be saved, or a part of one without its engine."""
    engines = [it for it in objects.values() if is_engine(it)]
    for name, it in objects.items():
        if is_engine(it):
            if feature := _unsupported_feature(it):
                raise ConfigError(
                    f"in-memory checkpoints do not support DeepSpeed's {feature}, which {name!r} "
                    "uses. Turn that off, or use only the engine's own checkpoints"
                )
        elif not engines and _needs_engine(it):
            raise ConfigError(
                f"{name!r} is a part of a DeepSpeed engine. Pass the engine itself, as in "
                'es.MemoryCheckpointer({"engine": engine})'
            )


def _needs_engine(value: object) -> bool:
    """Return whether this is a part of an engine that cannot be saved without the engine.

    That is a module that trains under ZeRO-3, one of DeepSpeed's optimizer wrappers, or an
    optimizer that wraps one of those.
    """
    if isinstance(value, torch.nn.Module):
        return any(is_partitioned(it) and it.requires_grad for it in value.parameters())
    if isinstance(value, torch.optim.Optimizer):
        return _is_wrapper(getattr(value, "optimizer", None))
    return _is_wrapper(value)


def _unsupported_feature(engine: Any) -> str:
    """Return the name of a feature or optimizer class that prevents saving the engine, or ""."""
    offloads = (engine.zero_offload_optimizer(), engine.zero_offload_param())
    if any(it is not None and it.device == "nvme" for it in offloads):
        return "NVMe offload"
    optimizer = engine.optimizer
    if getattr(optimizer, "elastic_checkpoint", False):
        return "elastic_checkpoint"
    if getattr(optimizer, "zenflow", False):
        return "ZenFlow"
    if any(hasattr(getattr(it, "ds_tensor", None), "ds_quant_scale") for it in engine.parameters()):
        return "zero_quantized_nontrainable_weights"
    is_known = isinstance(optimizer, torch.optim.Optimizer) or _is_wrapper(optimizer)
    return type(optimizer).__name__ if hasattr(optimizer, "step") and not is_known else ""


def _is_wrapper(value: object) -> bool:
    return type(value).__name__ in _WRAPPERS and type(value).__module__.startswith("deepspeed.")


def _outline(content: dict[str, Any], path: str) -> dict[str, str]:
    """Describe the entries to compare before a load. A new engine may lack optimizer moments."""
    outline = shapes_in(content["module"], f"{path}.module")
    outline |= {f"{path}.{name}": "" for name in content["parts"]}
    if (optimizer := content["optimizer"]) is not None:
        outline[f"{path}.optimizer"] = ""
    if isinstance(optimizer, dict):
        outline |= shapes_in({key: optimizer.get(key) for key in _MASTERS}, f"{path}.optimizer")
    return outline


def _load_wrapper(optimizer: Any, saved: dict[str, Any]) -> None:
    state = optimizer.state_dict() | saved
    if "loss_scaler" in saved:
        vars(optimizer.loss_scaler).update(saved["loss_scaler"])
        state["loss_scaler"] = optimizer.loss_scaler
    if "load_from_fp32_weights" in signature_of(optimizer.load_state_dict).parameters:
        # It takes a list with each rank's state, and reads only its own.
        ranks = dist.get_world_size(optimizer.dp_process_group)
        optimizer.load_state_dict([state] * ranks, load_from_fp32_weights=True)
    else:
        optimizer.load_state_dict(state)
