"""Gets an optimizer's state for a joiner or a checkpoint, and loads it again (state/optimizers.py)."""

from collections.abc import Mapping
from typing import Any

import torch

from everstep.replica_groups.optim.sendable_settings import sendable_state_dict, with_own_settings
from everstep.state.nested import tensors_in
from everstep.state.optimizers import copy_settings, is_zero_redundancy, load_optimizer
from everstep.state.origins import Origin, origin_of
from everstep.state.param_groups import SettingKey, groups_of
from everstep.state.sharded import is_sharded

# The key under which an optimizer's owner saves the result of `TensorSettings.in_use`.
TENSOR_SETTINGS_KEY = "tensor_settings"
# A state has this key if some of it was in host memory, while its parameters were not.
_IS_OFFLOADED_KEY = "everstep_is_offloaded"


def name_of(optimizer: Any) -> str:
    """Return the optimizer's class name, plus the number of ranks for a ZeroRedundancyOptimizer."""
    name = type(optimizer).__name__
    return f"{name} over {optimizer.world_size} ranks" if is_zero_redundancy(optimizer) else name


def state_of(optimizer: Any) -> dict[str, Any]:
    if is_zero_redundancy(optimizer):
        # `optim` is the inner optimizer, which has this rank's part. A scheduler changes settings
        # such as the learning rate only in the outer one.
        copy_settings(optimizer, optimizer.optim)
        optimizer = optimizer.optim
    state = sendable_state_dict(optimizer)
    return state | {_IS_OFFLOADED_KEY: True} if _is_offloaded(optimizer) else state


def load_state_of(optimizer: Any, state: dict[str, Any], targets: Mapping[SettingKey, Any]) -> None:
    """Load what `state_of` has returned. `targets` is the result of `TensorSettings.targets`."""
    own = {key: value for key, value in state.items() if key != _IS_OFFLOADED_KEY}

    def is_placed(tensor: torch.Tensor) -> bool:
        # A state arrives in host memory, so only its origin shows what belongs there.
        was_on_host = not is_sharded(tensor) and origin_of(tensor) is Origin.HOST
        return was_on_host and _IS_OFFLOADED_KEY in state

    load_optimizer(optimizer, with_own_settings(own, optimizer), targets, is_placed)


def _is_offloaded(optimizer: Any) -> bool:
    """Return whether a parameter on a GPU has more than scalars of its state in host memory."""
    state = getattr(optimizer, "state", {})
    return any(
        tensor.is_cpu and tensor.dim() > 0
        for group in groups_of(optimizer)
        for parameter in group["params"]
        if not parameter.is_cpu
        for tensor in tensors_in(state.get(parameter))
    )
