"""Gets an optimizer's state, and loads it back bit for bit.

A ZeroRedundancyOptimizer's `state_dict()` needs the state of all ranks gathered first. Here each
rank keeps its own part instead, as with a sharded model.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from everstep.replica_groups.optim.sendable_settings import sendable_state_dict, with_own_dtypes


def is_zero_redundancy(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether it is a ZeroRedundancyOptimizer, without importing that class."""
    package = sys.modules.get("torch.distributed.optim")
    return package is not None and isinstance(optimizer, package.ZeroRedundancyOptimizer)


def name_of(optimizer: Any) -> str:
    """Return the optimizer's class name, plus the number of ranks for a ZeroRedundancyOptimizer."""
    name = type(optimizer).__name__
    return f"{name} over {optimizer.world_size} ranks" if is_zero_redundancy(optimizer) else name


class TensorSettings:
    """The settings that an optimizer was given as tensors, such as `lr=torch.tensor(0.1)`.

    Suppose that the script passes its tensor `base` as `lr`. It can change the rate in two ways:

    - In place, as in `base.mul_(factor)`. A load must then write into `base`, or the script's later
      changes would not reach the optimizer.
    - By replacing the setting, as in `group["lr"] = base * factor`. A load must then leave `base`
      as it is.
    """

    def __init__(self, groups: Sequence[dict[str, Any]]) -> None:
        # The key is the number of the parameter group, and the setting's name.
        self._given = {
            (number, name): value
            for number, group in enumerate(groups)
            for name, value in group.items()
            if isinstance(value, torch.Tensor)
        }

    def in_use(self, groups: Sequence[dict[str, Any]]) -> list[tuple[int, str]]:
        """Return the keys of the given tensors that the script has not replaced."""
        return [
            (number, name)
            for number, group in enumerate(groups)
            for name, value in group.items()
            if isinstance(value, torch.Tensor) and value is self._given.get((number, name))
        ]

    def put_back(self, groups: Sequence[dict[str, Any]], keys: Iterable[tuple[int, str]]) -> None:
        """After a load, copy the loaded values into the given tensors, and put those in `groups`.

        `keys` is what `in_use` returned when the state was saved.
        """
        for number, name in keys:
            given = self._given.get((number, name))
            loaded = groups[number][name]
            if given is not None and given.shape == loaded.shape:
                given.detach().copy_(loaded)
                groups[number][name] = given


def state_of(optimizer: Any) -> dict[str, Any]:
    if is_zero_redundancy(optimizer):
        # `optim` is the inner optimizer, which has this rank's part. A scheduler changes settings
        # such as the learning rate only in the outer one.
        _copy_settings(optimizer, optimizer.optim)
        optimizer = optimizer.optim
    return sendable_state_dict(optimizer)


def load_state_of(optimizer: Any, state: dict[str, Any]) -> None:
    """Load what `state_of` has returned."""
    if is_zero_redundancy(optimizer):
        load_exactly(optimizer.optim, state)
        _copy_settings(optimizer.optim, optimizer)
    else:
        load_exactly(optimizer, state)


def _copy_settings(source: torch.optim.Optimizer, target: torch.optim.Optimizer) -> None:
    for source_group, target_group in zip(source.param_groups, target.param_groups, strict=True):
        target_group.update(
            {name: value for name, value in source_group.items() if name != "params"}
        )


def load_exactly(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """Call `load_state_dict`, and undo the changes that it makes to each parameter's state.

    torch casts every tensor of that state to the parameter's dtype, so the fp32 momentum of bf16
    weights loses two thirds of its digits, and an integer counter becomes a float. torch also
    garbles strings in that state.
    """
    optimizer.load_state_dict(with_own_dtypes(state, optimizer))
    saved = state.get("state")
    if not isinstance(saved, Mapping):
        return
    # torch matches the saved parameter indices to the parameters in this order, too.
    numbers = (number for group in state.get("param_groups", ()) for number in group["params"])
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    for number, parameter in zip(numbers, parameters, strict=False):
        if number in saved and parameter in optimizer.state:
            # The parameter's state is a dict, so this updates it in place.
            _restored(optimizer.state[parameter], saved[number], parameter)


def _restored(loaded: Any, saved: Any, parameter: torch.Tensor) -> Any:
    """Return `loaded` with torch's changes undone, by comparing it with `saved`.

    `saved` is a parameter's state, or a value within that state. `loaded` is what `load_state_dict`
    has made of `saved`. Dicts are updated in place.
    """
    if isinstance(loaded, torch.Tensor) and isinstance(saved, torch.Tensor):
        # Undo only torch's cast to the parameter's dtype. A cast to any other dtype is the choice
        # of the optimizer's own `load_state_dict`.
        was_cast = loaded.dtype != saved.dtype and loaded.dtype == parameter.dtype
        return saved.to(loaded.device) if was_cast else loaded
    if isinstance(loaded, dict) and isinstance(saved, Mapping):
        for key in loaded.keys() & saved.keys():
            loaded[key] = _restored(loaded[key], saved[key], parameter)
        return loaded
    if type(loaded) is type(saved) and type(saved) in (list, tuple) and len(loaded) == len(saved):
        pairs = zip(loaded, saved, strict=True)
        return type(saved)(
            _restored(loaded_item, saved_item, parameter) for loaded_item, saved_item in pairs
        )
    return saved if isinstance(saved, str) else loaded
