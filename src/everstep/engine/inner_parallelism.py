"""What a replica group's ranks do with the module among themselves: FSDP, tensor parallelism, torch's DDP.

FSDP2 (`fully_shard`) and tensor parallelism make the parameters DTensors. Rank r of every group holds the same part of
each, and reduces that part. Torch's distributed packages are not imported here: whoever uses them has done so.
"""

import sys

import torch

from everstep.collectives.torch_private import flat_shards
from everstep.recovery.layout import is_sharded


class FlatState:
    """What a joiner copies of a module that FSDP1 has flattened: each rank's own part, without a collective."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module

    def state_dict(self) -> dict[str, torch.Tensor]:
        """The live tensors."""
        shards = {
            f"flat_param.{number}": shard for number, shard in enumerate(flat_shards(self._module))
        }
        return {**shards, **dict(self._module.named_buffers())}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        with torch.no_grad():
            for name, own in self.state_dict().items():
                own.copy_(state[name])


def parameters_in_order(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Each parameter once, so that in the backward pass the gradients of the last ones come first.

    FSDP2 reduces the gradients of a module together, when the pass leaves it. Those of the outermost module come last,
    an output layer's among them, wherever they stand in it.
    """
    units: list[list[torch.nn.Parameter]] = [[]]
    _collect(module, units[0], units)
    return list(dict.fromkeys(parameter for unit in units for parameter in unit))


def _collect(
    module: torch.nn.Module, unit: list[torch.nn.Parameter], units: list[list[torch.nn.Parameter]]
) -> None:
    if _is_a(module, "FSDPModule"):
        unit = []
        units.append(unit)
    unit.extend(module.parameters(recurse=False))
    for child in module.children():
        _collect(child, unit, units)


def changes_gradients_at_the_end(module: torch.nn.Module) -> bool:
    """Of the backward pass: torch's DDP and FSDP1 do.

    FSDP2 calls a parameter's hooks when its gradient is complete; but some versions of torch do so while it is still
    on its way from a GPU to the CPU (CPUOffloadPolicy).
    """
    if (
        fsdp2_parts(module)
        and torch.cuda.is_available()
        and not all(p.is_cuda for p in module.parameters())
    ):
        return True
    return any(
        isinstance(part, torch.nn.parallel.DistributedDataParallel)
        or _is_a(part, "FullyShardedDataParallel")
        for part in module.modules()
    )


def fsdp2_parts(module: torch.nn.Module) -> int:
    """How many modules in it `fully_shard` was called for."""
    return sum(_is_a(part, "FSDPModule") for part in module.modules())


def spans_ranks(module: torch.nn.Module) -> bool:
    """Return whether the module works across the ranks by itself: DTensors, FSDP, torch's DDP."""
    return any(map(is_sharded, module.parameters())) or any(
        isinstance(part, torch.nn.parallel.DistributedDataParallel)
        or _is_a(part, "FullyShardedDataParallel")
        or _is_a(part, "FSDPModule")
        for part in module.modules()
    )


def has_parameters_of_each_rank(module: torch.nn.Module) -> bool:
    """Return whether torch's DDP is told to leave some of its parameters alone, such as experts."""
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    return any(name in ignored for name, _ in module.named_parameters())


def is_tensor_parallel(module: torch.nn.Module) -> bool:
    """All ranks of the group work on the same batch: nothing within the module averages over them."""
    return any(map(is_sharded, module.parameters())) and not fsdp2_parts(module)


def spread_gradient_as_parameter(parameter: torch.Tensor) -> None:
    """With tensor parallelism each rank may hold one term of a gradient's sum; the optimizer would add them up later.

    Before groups are averaged the ranks do it here, so that `.grad` means the same in a group that did not use the
    parameter. A collective among the ranks of the group, in the order of the backward pass, as others of its own.
    """
    gradient = parameter.grad
    if gradient is None or not is_sharded(gradient) or gradient.placements == parameter.placements:  # type: ignore[attr-defined]
        return
    with torch.no_grad():
        parameter.grad = gradient.redistribute(placements=parameter.placements)  # type: ignore[attr-defined]


def _is_a(module: torch.nn.Module, name: str) -> bool:
    """An instance of this class of torch.distributed.fsdp."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return fsdp is not None and isinstance(module, getattr(fsdp, name))
