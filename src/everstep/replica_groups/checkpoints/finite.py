"""Finds diverged weights in a checkpoint, so that an `es.Checkpointer` resumes from an older one.

A false positive would take a job back by days, so only parameters count, and in them only NaN and
plus infinity. A mask holds minus infinity, and a buffer or a best loss may hold anything. A NaN in
an optimizer's state reaches the parameters in the same step.
"""

from collections.abc import Collection, Mapping

import torch

from everstep.replica_groups.engine.state.registry import Registry
from everstep.state.inspection.parameter_bytes import local_values

# torch finds no maximum of 8-bit floats, so they are widened, this many at a time.
_WIDENED_MAX = 1 << 22


def is_finite(weight: torch.Tensor) -> bool:
    """Return whether this rank's part of a weight is free of NaN and plus infinity."""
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
        return bool(values.amax() < torch.inf)
    try:
        return all(
            is_finite(piece.float()) for piece in torch.split(values.flatten(), _WIDENED_MAX)
        )
    except NotImplementedError:
        # Packed 4-bit floats cannot be widened, and have neither NaN nor infinity.
        return True


def named_weights(registry: Registry) -> dict[str, torch.Tensor]:
    """Return the parameters of the registered modules, by their usual paths in the state."""
    return {
        f"{part.name}.{name}": parameter
        for part in registry.parts.values()
        if isinstance(part.owner, torch.nn.Module)
        for name, parameter in part.owner.named_parameters()
    }


def weights_among(tensors: Mapping[str, torch.Tensor], registry: Registry) -> set[str]:
    """Return the paths of the parameters among the tensors of the script's current state.

    A `state_dict()` may rename or clone a parameter, so either its path or its memory will do.
    """
    named = named_weights(registry)
    groups = (group for each in registry.optimizers.values() for group in each.param_groups)
    parameters = [*named.values(), *(weight for group in groups for weight in group["params"])]
    addresses = set(map(_address_of, parameters)) - {None}
    return {path for path, it in tensors.items() if path in named or _address_of(it) in addresses}


def _address_of(tensor: torch.Tensor) -> int | None:
    values = local_values(tensor)
    return None if values is None else values.data_ptr()


def describe_nonfinite(paths: Collection[str]) -> str:
    if len(paths) == 1:
        return f"{min(paths)} is not finite"
    return f"{min(paths)} and {len(paths) - 1} more of the weights are not finite"
