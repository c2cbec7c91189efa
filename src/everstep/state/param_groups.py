"""Keeps the dicts and the tensors of an optimizer's parameter groups through a load.

torch's `load_state_dict` replaces them all with copies. But the script may hold a group's dict to
set the learning rate, and a scheduler or a CUDA graph may hold the tensor of
`lr=torch.tensor(0.1)`. Their later changes would no longer reach the optimizer.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch

from everstep.state.nested import items_of, tensors_in, with_items

# The number of a parameter group, and the name of a setting in it.
SettingKey = tuple[int, str]
Groups = Sequence[dict[str, Any]]


def groups_of(optimizer: object) -> list[dict[str, Any]]:
    # A class that only holds other optimizers may have skipped the constructor.
    return getattr(optimizer, "param_groups", [])


def settings_in(group: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in group.items() if name != "params"}


def tensor_settings_in(groups: Groups) -> dict[SettingKey, Any]:
    """Return the settings that are tensors or contain some, as `betas` may."""
    return {
        (number, name): value
        for number, group in enumerate(groups)
        for name, value in settings_in(group).items()
        if next(tensors_in(value), None) is not None
    }


class TensorSettings:
    """The settings that an optimizer was given as tensors. Create this before the first step.

    Suppose that the script passes its tensor `base` as `lr`. It can change the rate in two ways:

    - In place, as in `base.mul_(factor)`. A load must then write into `base`, or the script's later
      changes would not reach the optimizer.
    - By replacing the setting, as in `group["lr"] = base * factor`. A load must then leave `base`
      as it is.
    """

    def __init__(self, groups: Groups) -> None:
        self._given = tensor_settings_in(groups)

    def in_use(self, groups: Groups) -> list[SettingKey]:
        """Return the keys of the given tensors that the script has not replaced."""
        return [key for key, it in tensor_settings_in(groups).items() if it is self._given.get(key)]

    def targets(self, groups: Groups, in_use: Iterable[SettingKey]) -> dict[SettingKey, Any]:
        """Return the settings into which a load writes, given the result of `in_use` at the save.

        They include the tensors that the script has put into the groups later.
        """
        current = tensor_settings_in(groups).items()
        later = {key: it for key, it in current if it is not self._given.get(key)}
        keys = {(number, name) for number, name in in_use}
        return later | {key: it for key, it in self._given.items() if key in keys}


@contextlib.contextmanager
def keeping_groups(
    optimizer: Any, targets: Mapping[SettingKey, Any] | None = None
) -> Iterator[None]:
    """Move the settings that are loaded within this context into the groups' present dicts.

    The tensors in `targets`, by default all that the groups have, get the loaded values and stay.
    """
    groups = list(groups_of(optimizer))
    if targets is None:
        targets = tensor_settings_in(groups)
    yield
    loaded_groups = [dict(group) for group in groups_of(optimizer)]
    if not groups or len(loaded_groups) != len(groups):
        # The optimizer's own `load_state_dict` has arranged its groups anew.
        return
    for number, (group, loaded) in enumerate(zip(groups, loaded_groups, strict=True)):
        group.clear()
        for name, value in loaded.items():
            group[name] = _written(targets.get((number, name)), value)
    # Change the list in place: the optimizer may wrap another one that shares the list.
    optimizer.param_groups[:] = groups


def _written(target: object, loaded: Any) -> Any:
    """Write the loaded value into the target's tensors if it fits, and return the setting."""
    if isinstance(target, torch.Tensor):
        if isinstance(loaded, torch.Tensor) and loaded.shape == target.shape:
            target.detach().copy_(loaded.detach())
        elif isinstance(loaded, int | float) and target.numel() == 1:
            # torchtitan's `state_dict()` has a float for its tensor.
            target.detach().fill_(loaded)
        else:
            return loaded
        return target
    own = items_of(target)
    if not own or own.keys() != items_of(loaded).keys():
        return loaded
    items = {key: _written(own[key], item) for key, item in items_of(loaded).items()}
    return target if all(items[key] is own[key] for key in own) else with_items(loaded, items)
