"""Gives a loaded optimizer the learning rates of the schedule that the script has just built.

Most of torch's schedulers derive each rate from the previous one, so it is not enough to change
one of their settings. A *replay* puts the scheduler back as the script has built it, and steps it
to its count. That is possible if it is the optimizer's only scheduler, and needs no argument.
"""

import copy
import math
import warnings
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from everstep.signatures import signature_of
from everstep.state.object_settings import Setting, settings_in, tables_of
from everstep.state.optimizer_settings import scheduled_keys
from everstep.state.param_groups import groups_of
from everstep.state.schedule_formulas import advance
from everstep.torch_private.schedulers import NOT_SETTINGS, count_in, last_rates

# These say which learning rate a schedule is scaled to.
RATE_KEYS = frozenset({"lr", "initial_lr", "base_lrs"})


class Snapshot:
    """An optimizer's or a scheduler's settings at one moment, by their paths within it."""

    def __init__(self, it: Any) -> None:
        self.it = it
        self.values = {path: setting.read() for path, setting in settings_in("", it).items()}
        is_optimizer = isinstance(it, torch.optim.Optimizer)
        self.group_count = len(groups_of(it)) if is_optimizer else 0
        tables = () if is_optimizer else tables_of("", it)
        self._tables = [(table, _copied(table)) for _, table in tables]
        # The number of steps that a scheduler had made.
        self.count = count_in(vars(it)) if isinstance(it, LRScheduler) else 0

    def of_group(self, number: int, key: str) -> Any:
        return self.values.get(f".param_groups[{number}].{key}")

    def restore_attributes(self) -> None:
        """Put back all attributes of a scheduler."""
        for table, saved in self._tables:
            for key, value in _copied(saved).items():
                # A new list would look to the search for variables like one that the loop has made.
                if type(table.get(key)) is type(value) is list:
                    table[key][:] = value
                else:
                    table[key] = value

    def restore_scheduled(self) -> None:
        """Put back the settings of an optimizer that its scheduler changes."""
        for number, group in enumerate(groups_of(self.it)):
            for key in scheduled_keys(group):
                if (value := self.of_group(number, key)) is not None:
                    Setting(group, key).write(value)


class Replay:
    """Sets one optimizer and its scheduler to any count. Create this after the final load."""

    def __init__(
        self,
        optimizer: Snapshot,
        scheduler: Snapshot,
        edited: Mapping[str, Any],
        overrides: Mapping[str, Any],
        *,
        has_new_rate: bool,
    ) -> None:
        """The snapshots are as the script has built the objects.

        `edited` has the scheduler's edited settings by their paths. `overrides` has the values that
        the script has given the optimizer after the load.
        """
        self._built = (optimizer, scheduler)
        self._loaded = (Snapshot(optimizer.it), Snapshot(scheduler.it))
        self._optimizer = optimizer.it
        self.scheduler = scheduler.it
        self._edited = edited
        self._overrides = overrides
        self._has_new_rate = has_new_rate
        self.saved_count = self._loaded[1].count
        # The count that `to` has last been asked for.
        self._count = self.saved_count

    def to(self, count: int, *, is_edited: bool) -> None:
        """Act as if the checkpoint had this count, and repeat the scheduler's steps since then."""
        later_steps = count_in(vars(self.scheduler)) - self._count
        self._count = count
        try:
            if is_edited or count != self.saved_count:
                self._replay(count)
            else:
                self._loaded[0].restore_scheduled()
                self._loaded[1].restore_attributes()
            self._step(later_steps)
        finally:
            if hasattr(self.scheduler, "last_epoch"):
                self.scheduler.last_epoch = count + later_steps

    def _replay(self, count: int) -> None:
        optimizer, scheduler = self._built
        optimizer.restore_scheduled()
        scheduler.restore_attributes()
        settings = settings_in("", self.scheduler)
        is_scaled = False
        for path, value in self._loaded[1].values.items():
            if path not in settings or path in self._edited:
                continue
            # The script may have lowered the rate, or changed a setting, after an earlier resume.
            if settings[path].key == "base_lrs" and not self._has_new_rate:
                settings[path].write(value)
                is_scaled = is_scaled or self._scale_to(value)
            elif is_constant(self.scheduler, settings[path]):
                settings[path].write(value)
        for path, value in self._edited.items():
            settings[path].write(value)
        self._step(count - scheduler.count)
        settings = settings_in("", self._optimizer)
        for path, value in self._overrides.items():
            if not (is_scaled and settings[path].key == "lr"):
                settings[path].write(value)

    def _scale_to(self, base_rates: list[float]) -> bool:
        """Scale the first rates of the schedule. Return False if they need no scaling."""
        initial = [self._built[0].of_group(at, "initial_lr") for at in range(len(base_rates))]
        if initial == base_rates or not all(initial):
            return False
        for group, old, new in zip(groups_of(self._optimizer), initial, base_rates, strict=False):
            scale(Setting(group, "lr"), old, new)
        return True

    def _step(self, times: int) -> None:
        with warnings.catch_warnings():
            # torch warns of a scheduler that steps before its optimizer.
            warnings.simplefilter("ignore")
            advance(self.scheduler, times)


def can_replay(optimizer: Snapshot, scheduler: Snapshot) -> bool:
    """Return whether the snapshots show the start of a schedule that `step()` alone advances."""
    it = scheduler.it
    if not isinstance(it, LRScheduler) or needs_metric(it):
        return False
    # Otherwise the script has built the scheduler after `restore()`, or has added a group since.
    has_start = optimizer.of_group(0, "initial_lr") is not None
    has_start &= optimizer.group_count == len(groups_of(optimizer.it))
    steps = count_in(vars(it)) - scheduler.count
    return has_start and (steps > 0 or (steps == 0 and _is_of_torch(it)))


def needs_metric(scheduler: Any) -> bool:
    """Return whether `step()` needs an argument, as that of ReduceLROnPlateau does."""
    try:
        signature_of(getattr(scheduler, "step", lambda: None)).bind()
    except TypeError:
        return True
    return False


def is_constant(scheduler: object, setting: Setting) -> bool:
    """Return whether a scheduler's steps are known to leave this setting as it is."""
    return _is_of_torch(scheduler) and setting.key not in NOT_SETTINGS


def has_other_function(scheduler: Any) -> bool:
    """Return whether a loaded LambdaLR has a function that does not give its loaded rates."""
    if not isinstance(scheduler, LambdaLR):
        return False
    loaded = last_rates(vars(scheduler)) or ()
    rates = zip(scheduler.base_lrs, scheduler.lr_lambdas, loaded, strict=False)
    return not all(
        math.isclose(base * function(scheduler.last_epoch), rate, rel_tol=1e-6)
        for base, function, rate in rates
    )


def scale_rates(
    optimizer: Any, schedulers: Collection[Any], old: float, new: float, at: int
) -> None:
    """Multiply the rate of the parameter group `at` by `new / old`, in its schedulers too."""
    group = groups_of(optimizer)[at]
    for key in group.keys() & RATE_KEYS:
        scale(Setting(group, key), old, new)
    for scheduler in schedulers:
        for setting in settings_in("", scheduler).values():
            if setting.key == "base_lrs" and at < len(rates := setting.read()):
                scale(Setting(by_group := dict(enumerate(rates)), at), old, new)
                setting.write(list(by_group.values()))


def scale(setting: Setting, old: float, new: float) -> None:
    """Multiply a number by `new / old`. If it is `old`, it becomes exactly `new`."""
    value = setting.read()
    if value == old:
        setting.write(new)
    elif old:
        setting.write(value * new / old)


def _is_of_torch(scheduler: object) -> bool:
    return isinstance(scheduler, LRScheduler) and type(scheduler).__module__.startswith("torch.")


def _copied(value: Any) -> Any:
    """Copy the containers and tensors within a value. Other objects stay the same."""
    if isinstance(value, torch.Tensor):
        return value.clone() if value.numel() == 1 and not value.requires_grad else value
    if type(value) in (list, tuple):
        return type(value)(map(_copied, value))
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return copy.copy(value) if isinstance(value, dict) else value
