"""Lets a wrapper pass for torch's DistributedDataParallel, without any of that class's machinery.

Scripts and libraries ask `isinstance` before they take `model.module` or enter `model.no_sync()`.
Some then use attributes of torch's class, which this file supplies.
"""

from collections.abc import Mapping
from functools import cached_property
from typing import Any, NoReturn

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.engine.reductions.buckets import BUCKET_BYTES

_NO_JOIN = (
    "remove join(), and load the batches with an es.DistributedSampler: then an epoch ends in all "
    "groups after the same step"
)
# torch's class keeps these options as attributes of the same name. The values are its defaults.
_KEPT_OPTIONS = {
    "dim": 0,
    "find_unused_parameters": False,
    "gradient_as_bucket_view": False,
    "static_graph": False,
    "skip_all_reduce_unused_params": False,
    "batched_grad_copy": False,
    "lazy_bucket_allocation": False,
}
_MIB = 1 << 20


def attributes_for(module: torch.nn.Module, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that torch's constructor derives from its arguments."""
    devices = [parameter.device for parameter in module.parameters()] or [torch.device("cpu")]
    device_ids = [_index_of(it, devices[0]) for it in options.get("device_ids") or ()]
    output_device = options.get("output_device")
    if output_device is None and device_ids:
        output_device = device_ids[0]
    cap_mb = options.get("bucket_cap_mb")
    cap = BUCKET_BYTES if cap_mb is None else int(cap_mb * _MIB)
    caps = [int(it * _MIB) for it in options.get("bucket_cap_mb_list") or ()]
    return {name: options.get(name, default) for name, default in _KEPT_OPTIONS.items()} | {
        "device_ids": device_ids or None,
        "output_device": _index_of(output_device, devices[0]),
        "device_type": devices[0].type,
        "is_multi_device_module": len(set(devices)) > 1,
        "parameters_to_ignore": set(getattr(module, "_ddp_params_and_buffers_to_ignore", ())),
        "bucket_bytes_cap": max(caps, default=cap),
        "bucket_bytes_cap_list": caps,
        "bucket_bytes_cap_default": cap_mb is None and not caps,
    }


def _index_of(device: Any, of_module: torch.device) -> Any:
    """Return a GPU's index. Any other value, which torch would reject, is returned as it is."""
    if not isinstance(device, str | torch.device) or not str(device).startswith("cuda"):
        return device
    return torch.device(device).index if ":" in str(device) else of_module.index


class _NoReducer:
    """A no-op in place of DDP's `reducer`, which torch's pipelines and accelerate call."""

    def prepare_for_backward(self, _outputs: object) -> None:
        pass


class TorchsWrapper(torch.nn.parallel.DistributedDataParallel):
    """The base class of `es.DistributedDataParallel` and of its copies."""

    broadcast_bucket_size = 250 * _MIB
    broadcast_buffers = True
    device_ids: Any = None
    forward_sync_buffers = True
    logger = None
    mixed_precision = None
    reducer: Any = _NoReducer()
    require_backward_grad_sync = True
    require_forward_param_sync = True
    require_manual_backward_finalization = False
    use_side_stream_for_tensor_copies = True

    def __init__(self, module: torch.nn.Module, options: Mapping[str, Any]) -> None:
        torch.nn.Module.__init__(self)
        self.module = module
        # A script's subclass may define one of these names as a read-only property.
        vars(self).update(attributes_for(module, options))

    @cached_property
    def device(self) -> torch.device:
        """The device of the module's first parameter. Scripts may set it, as on torch's class."""
        first: torch.Tensor = next(self.module.parameters())
        return first.device

    @cached_property
    def process_group(self) -> Any:  # type: ignore[override]
        """torch's default group, as in a copy of torch's class."""
        return torch.distributed.group.WORLD

    @property
    def named_module_buffers(self) -> dict[str, torch.Tensor]:  # type: ignore[override]
        """The module's buffers by name, without those in `parameters_to_ignore`."""
        buffers = self.module.named_buffers()
        return {name: it for name, it in buffers if name not in self.parameters_to_ignore}

    @property
    def modules_buffers(self) -> list[torch.Tensor]:  # type: ignore[override]
        """The values of `named_module_buffers`."""
        return list(self.named_module_buffers.values())

    @property
    def should_finalize_after_backward(self) -> bool:
        """True with manual finalization, because gradients are not final in a backward hook."""
        return self.require_manual_backward_finalization

    def finalize_backward(self) -> None:
        """Do nothing. The gradients are final when `backward()` returns."""

    def _set_static_graph(self) -> None:
        """Only set the attribute. The reduction does not depend on it."""
        self.static_graph = True

    def __getstate__(self) -> dict[str, Any]:
        # Neither of these can be pickled.
        omitted = ("process_group", "_compiled_call_impl")
        return {name: it for name, it in vars(self).items() if name not in omitted}

    def __setstate__(self, state: dict[str, Any]) -> None:
        torch.nn.Module.__setstate__(self, state)  # type: ignore[no-untyped-call]
        # A copy that an earlier release has pickled lacks the attributes. In a reference cycle, its
        # module may still be empty here.
        if "device_type" not in state and vars(self.module):
            vars(self).update(attributes_for(self.module, {}) | state)

    # torch's class overrides this, for its reducer.
    train = torch.nn.Module.train

    def join(self, *_: object, **__: object) -> NoReturn:
        """Always raise ConfigError: `join` is not supported."""
        raise ConfigError(_NO_JOIN)

    def join_hook(self, **_: object) -> NoReturn:
        raise ConfigError(_NO_JOIN)
