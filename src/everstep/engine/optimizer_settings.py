"""Reads and sets the settings of optimizers that scripts change, such as the learning rate.

The members compare these settings at each vote. If they differ, all take over one member's
(comparison.py). They travel as a flat list of numbers, in the order of the optimizers and of their
parameter groups.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

# Scripts change these settings of an optimizer while they train.
_CHANGEABLE_SETTINGS = ("lr", "weight_decay", "momentum", "betas")


def settings_of(optimizers: Mapping[str, Optimizer]) -> list[float]:
    """Return the optimizers' learning rates, and the other settings that scripts change."""
    return [number for _, group, key in _settings(optimizers) for number in _numbers_in(group[key])]


def take_over_settings(optimizers: Mapping[str, Optimizer], settings: Sequence[float]) -> str:
    """Adopt the numbers that `settings_of` has returned on another member.

    Return a message that describes the first setting that changed, or "" if none did.
    """
    received = iter(settings)
    first_change = ""
    for name, group, key in _settings(optimizers):
        before = _numbers_in(group[key])
        after = [next(received) for _ in before]
        if before == after:
            continue
        at = next(index for index, own in enumerate(before) if own != after[index])
        first_change = first_change or f"{key}={before[at]} of {name!r} ({after[at]} there)"
        if isinstance(group[key], Tensor):
            group[key].fill_(after[0])
        elif isinstance(group[key], Sequence):
            group[key] = tuple(after)
        else:
            group[key] = after[0]
    return first_change


def _settings(optimizers: Mapping[str, Optimizer]) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the optimizer's name, the parameter group and the key of each setting."""
    for name, optimizer in optimizers.items():
        for group in optimizer.param_groups:
            for key in _CHANGEABLE_SETTINGS:
                if key in group:
                    yield name, group, key


def _numbers_in(setting: Any) -> list[float]:
    """Return the numbers of one setting of an optimizer.

    A tensor on a device yields none, since reading it would wait for the device.
    """
    if isinstance(setting, Sequence) and not isinstance(setting, str):
        return [number for part in setting for number in _numbers_in(part)]
    is_on_device = isinstance(setting, Tensor) and setting.device.type != "cpu"
    return [] if setting is None or is_on_device else [float(setting)]
