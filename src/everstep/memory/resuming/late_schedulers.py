"""Undoes what a scheduler sets when the script builds it after `restore()`.

A new scheduler gives its optimizer the first rate of its schedule. That would look like a rate that
the script has chosen (script_changes.py), and would replace the loaded rate and any edit.
"""

import warnings
from collections.abc import Iterable
from typing import Any

import torch
from torch.optim import Optimizer

from everstep.state.object_settings import Setting
from everstep.state.optimizer_settings import scheduled_keys
from everstep.state.param_groups import groups_of
from everstep.state.schedules import Snapshot
from everstep.torch_private.schedulers import inner_schedulers, last_rates, repeat_first_step


class RestoredRates:
    """The scheduled settings of some optimizers, as `restore()` has loaded them."""

    def __init__(self, optimizers: Iterable[Optimizer]) -> None:
        # Each setting has its object and its value. A tensor is changed in place.
        self._loaded = {
            (id(group), key): (group[key], Setting(group, key).read())
            for optimizer in optimizers
            for group in groups_of(optimizer)
            for key in scheduled_keys(group) & group.keys()
        }

    def undo(self, optimizer: Optimizer, scheduler: Any) -> None:
        """Put the loaded values back, unless the script has changed the rates itself."""
        rates = _rates_of(optimizer)
        if rates != [float(it) for it in last_rates(vars(scheduler)) or ()]:
            return
        present = Snapshot(optimizer)
        self._put_back(optimizer)
        # A rate may derive from the previous one, which the script may have changed before.
        if not inner_schedulers(vars(scheduler)) and _first_rates(optimizer, scheduler) != rates:
            present.restore_scheduled()
        else:
            self._put_back(optimizer)

    def _put_back(self, optimizer: Optimizer) -> None:
        for group in groups_of(optimizer):
            for key in scheduled_keys(group):
                if (id(group), key) in self._loaded:
                    group[key], value = self._loaded[id(group), key]
                    if isinstance(group[key], torch.Tensor):
                        Setting(group, key).write(value)


def _first_rates(optimizer: Optimizer, scheduler: Any) -> list[float]:
    """Give the optimizer the rates that a new scheduler derives from its present ones, and return them."""
    built = Snapshot(scheduler)
    with warnings.catch_warnings():
        # torch warns of a scheduler that steps before its optimizer.
        warnings.simplefilter("ignore")
        repeat_first_step(scheduler)
    built.restore_attributes()
    return _rates_of(optimizer)


def _rates_of(optimizer: Optimizer) -> list[float]:
    return [float(group["lr"]) for group in groups_of(optimizer)]
