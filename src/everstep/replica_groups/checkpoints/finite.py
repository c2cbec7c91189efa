"""Finds diverged weights in a checkpoint, so that an `es.Checkpointer` resumes from an older one.

A false positive would take a job back by days, so only two things count: NaN or plus infinity in a
parameter, and NaN in an optimizer's state, which a later step would pass on to the parameters. A mask
holds minus infinity, training continues after a moment has overflowed, and a buffer or a scalar
statistic may hold anything.
"""

from collections.abc import Collection, Mapping

import torch

from everstep.replica_groups.engine.state.registry import Registry
from everstep.state.inspection.parameter_bytes import local_values
from everstep.state.nested import tensors_in

# torch finds no maximum of 8-bit floats, so they are widened, this many at a time.
_WIDENED_MAX = 1 << 22


def is_finite(weight: torch.Tensor, *, may_overflow: bool = False) -> bool:
    """Return whether this rank's part is free of NaN, and of plus infinity unless it `may_overflow`."""
    values = local_values(weight)
    if values is None or not values.numel():
        return True
    values = values.detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    if not values.is_floating_point():
        return True
    if values.itemsize > 1:
        # The maximum is NaN if any value is. Unlike `isfinite`, it needs no memory.
        return bool(values.amax() <= torch.inf if may_overflow else values.amax() < torch.inf)
    try:
        pieces = torch.split(values.flatten(), _WIDENED_MAX)
        return all(is_finite(it.float(), may_overflow=may_overflow) for it in pieces)
    except NotImplementedError:
        # Packed 4-bit floats cannot be widened, and have neither NaN nor infinity.
        return True


def weights_among(tensors: Mapping[str, torch.Tensor], registry: Registry) -> set[str]:
    """Return the paths of the parameters among the tensors of the script's current state.

    A `state_dict()` may rename or clone a parameter, so either its path or its memory will do.
    """
    named = {
        f"{part.name}.{name}": parameter
        for part in registry.parts.values()
        if isinstance(part.owner, torch.nn.Module)
        for name, parameter in part.owner.named_parameters()
    }
    groups = (group for each in registry.optimizers.values() for group in each.param_groups)
    parameters = [*named.values(), *(weight for group in groups for weight in group["params"])]
    addresses = set(map(_address_of, parameters)) - {None}
    return {path for path, it in tensors.items() if path in named or _address_of(it) in addresses}


def moments_among(tensors: Mapping[str, torch.Tensor], registry: Registry) -> set[str]:
    """Return the paths of the tensors in the optimizers' states, except for scalars."""
    # A ZeroRedundancyOptimizer has its shard in `optim`.
    states = [getattr(it, "optim", it).state for it in registry.optimizers.values()]
    addresses = {_address_of(it) for it in tensors_in(states) if it.dim()} - {None}
    return {path for path, it in tensors.items() if _address_of(it) in addresses}


def _address_of(tensor: torch.Tensor) -> int | None:
    values = local_values(tensor)
    return None if values is None else values.data_ptr()


def describe_nonfinite(paths: Collection[str]) -> str:
    if len(paths) == 1:
        return f"{min(paths)} is not finite"
    return f"{min(paths)} and {len(paths) - 1} more of the weights are not finite"
