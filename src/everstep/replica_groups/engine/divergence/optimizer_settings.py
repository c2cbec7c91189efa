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
        group[key] = _with_numbers(group[key], iter(after))
    return first_change


def has_zero_rate(group: Mapping[str, Any]) -> bool:
    """Return whether the parameter group's learning rate is the number 0.

    An optimizer that computes its own step size may have `lr=None`, which is not 0.
    """
    return _as_number(group.get("lr")) == 0.0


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
    number = None if is_on_device else _as_number(setting)
    return [] if number is None else [number]


def _with_numbers(setting: Any, numbers: Iterator[float]) -> Any:
    """Return the setting with the next of `numbers` in place of each of its own numbers."""
    if not _numbers_in(setting):
        return setting
    if isinstance(setting, Tensor):
        return setting.fill_(next(numbers))
    if isinstance(setting, Sequence) and not isinstance(setting, str):
        return tuple(_with_numbers(part, numbers) for part in setting)
    return next(numbers)


def _as_number(setting: Any) -> float | None:
    """Return the setting as a float, or None if it is not one number, such as None or "auto"."""
    try:
        return float(setting)
    except TypeError, ValueError, RuntimeError:
        # For a tensor of several elements, torch raises one of the last two.
        return None
