"""Finds the settings of optimizers and schedulers whose edit a loaded state overrides.

Suppose that a training begins with `lr=0.1`. The user changes that to 0.2, and resumes it. The
checkpoint has the training's learning rate, which replaces the script's, so the edit has no effect.

Comparing the script's value with the loaded one would give false warnings, since training may have
lowered 0.1 to 0.01 without any edit. So the training also stores the settings that it began with. A
setting counts as edited if the script's value differs from that initial one.
"""

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch

from everstep.torch_private.schedulers import NOT_SETTINGS

SETTINGS_SHOWN_MAX = 4

# Each setting's value as text, by its name in the log.
Settings = dict[str, str]

_BUILTIN_CONTAINERS = (list, tuple, dict, deque, range, str, bytes, bytearray)


def overridden(script: Settings, initial: Settings, loaded: Mapping[str, str]) -> list[str]:
    """Return the names of the settings that the script has edited, and the load has replaced."""
    return [
        name
        for name, value in script.items()
        if value != initial.get(name) and value != loaded.get(name, value)
    ]


def describe(names: Sequence[str], script: Settings, loaded: Mapping[str, str], owner: str) -> str:
    """Name both values of each setting, as in "lr=0.2 (the job has 0.1)"."""
    shown = [f"{it}={script[it]} ({owner} has {loaded[it]})" for it in names[:SETTINGS_SHOWN_MAX]]
    hidden = len(names) - len(shown)
    return ", ".join(shown) + (f" and {hidden} more" if hidden else "")


def settings_of(optimizer: torch.optim.Optimizer, schedulers: Mapping[str, Any]) -> Settings:
    """Return the optimizer's and the schedulers' settings as text, by their names in the log."""
    settings: dict[str, str] = {}
    for number, group in enumerate(optimizer.param_groups):
        excluded = {"params", "param_names"} | scheduled_keys(group)
        prefix = f"param_groups[{number}]." if number else ""
        for name in sorted(group.keys() - excluded):
            settings.update(flatten_setting(f"{prefix}{name}", group[name]))
    for name, scheduler in schedulers.items():
        # The schedulers have numbered names, such as "StepLR 0" and "StepLR 1". The log omits " 0".
        settings.update(flatten_setting(name.removesuffix(" 0"), scheduler.state_dict()))
    return settings


def scheduled_keys(keys: Collection[str]) -> set[str]:
    """Given the keys of a parameter group, return those whose values a scheduler changes."""
    # Schedulers add "initial_lr", and those that cycle the momentum also add "max_momentum".
    rate = {"lr"} if "initial_lr" in keys else set()
    return rate | ({"momentum", "betas"} if "max_momentum" in keys else set())


def flatten_setting(name: str, value: object) -> Iterator[tuple[str, str]]:
    """Flatten a value into (name, text) pairs. Objects such as functions are omitted."""
    value = as_builtin(value)
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, Mapping) and all(isinstance(key, str) for key in value):
        for key, item in value.items():
            if key not in NOT_SETTINGS:
                yield from flatten_setting(f"{name}.{key}", item)
    elif isinstance(value, Mapping):
        # These are the milestones of a MultiStepLR.
        yield from flatten_setting(name, list(value))
    elif isinstance(value, list | tuple) and all(map(_is_plain, value)):
        yield name, str([*value])
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from flatten_setting(f"{name}[{index}]", item)
    elif _is_plain(value):
        yield name, str(value)


def as_builtin(value: Any) -> Any:
    """Return another library's container as a list or a dict, and any other value as it is."""
    if isinstance(value, _BUILTIN_CONTAINERS):
        return value
    if isinstance(value, Sequence):
        return [as_builtin(item) for item in value]
    if isinstance(value, Mapping):
        return {key: as_builtin(item) for key, item in value.items()}
    return value


def _is_plain(value: object) -> bool:
    return value is None or isinstance(value, int | float | str)
