"""Tracks the learning-rate schedulers that a script steps itself, and never passes to Everstep.

A replica group that joins the job must get their state. And a `scheduler.step()` that follows an
aborted step must be undone.

A scheduler refers to its optimizer, but the optimizer has no reference back. So the schedulers are
found with `gc.get_referrers`; torch offers no other way.
"""

import copy
import dataclasses
import gc
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler


@dataclasses.dataclass(frozen=True)
class _Snapshot:
    """The schedulers' states and the optimizer's settings, right after a step was decided."""

    states: list[Any]
    settings: list[dict[str, Any]]


class ScriptSchedulers:
    """The schedulers of one optimizer. A scheduler made after the first step is not found."""

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        """Take the optimizer and its wrapper, since a scheduler may have been given either."""
        self._optimizers = optimizers
        self._found: dict[str, Any] | None = None
        self._snapshot: _Snapshot | None = None
        # True if the script steps the schedulers after each step, False if after each epoch. This
        # is learned from what the script does after the first committed step, and None until then.
        self._follows_steps: bool | None = None

    def find(self) -> dict[str, Any]:
        """Return the schedulers, under names that are the same in every group.

        The first call looks at every object of the process.
        """
        if self._found is None:
            schedulers = _schedulers_of(self._optimizers)
            # The state of a SequentialLR, say, contains that of the schedulers within it.
            inner = [it for outer in schedulers for it in vars(outer).get("_schedulers", ())]
            outer = [it for it in schedulers if it not in inner]
            # Sort them, since the order of `gc.get_referrers` changes with each garbage collection.
            outer.sort(key=lambda it: type(it).__name__)
            self._found = {f"{type(it).__name__} {number}": it for number, it in enumerate(outer)}
        return self._found

    def before_step(self) -> None:
        """Learn `_follows_steps` if it is still unknown, and call `take_back`."""
        if self._snapshot is not None and self._follows_steps is None:
            self._follows_steps = self._states() != self._snapshot.states
            self._snapshot = None
        self.take_back()

    def take_back(self) -> None:
        """Undo the `scheduler.step()` that has followed an aborted step."""
        if self._snapshot is None or not self._follows_steps:
            return
        for scheduler, state in zip(self.find().values(), self._snapshot.states, strict=True):
            scheduler.load_state_dict(copy.deepcopy(state))
        groups = self._optimizers[0].param_groups
        # The lengths differ if the script has added a parameter group since the snapshot.
        for group, settings in zip(groups, self._snapshot.settings, strict=False):
            group.update(settings)

    def step_decided(self, is_committed: bool) -> None:
        """Take a snapshot if it is needed to learn `_follows_steps`, or for `take_back`."""
        self._snapshot = None
        is_learning = self._follows_steps is None
        # `_follows_steps` is learned after a committed step. `take_back` acts after an aborted one.
        is_needed = is_committed if is_learning else not is_committed
        if self.find() and is_needed:
            settings = [_copy_of_settings(group) for group in self._optimizers[0].param_groups]
            self._snapshot = _Snapshot(self._states(), settings)

    def _states(self) -> list[Any]:
        return [copy.deepcopy(it.state_dict()) for it in self.find().values()]

    def state_dict(self) -> dict[str, Any]:
        self.take_back()
        return {name: it.state_dict() for name, it in self.find().items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, scheduler in self.find().items():
            scheduler.load_state_dict(state[name])
        self._snapshot = None


def _schedulers_of(optimizers: tuple[torch.optim.Optimizer, ...]) -> list[Any]:
    # A scheduler refers to its optimizer directly or through its __dict__, so search both ways.
    # gc.get_objects() would be simpler, but its result would include tuples that another thread is
    # still building, and CPython allows no second reference to such a tuple.
    dictionaries = [it for it in gc.get_referrers(*optimizers) if type(it) is dict]
    schedulers = []
    for candidate in gc.get_referrers(*optimizers, *dictionaries):
        if not issubclass(type(candidate), LRScheduler):
            continue
        if any(vars(candidate).get("optimizer") is optimizer for optimizer in optimizers):
            schedulers.append(candidate)
    return schedulers


def _copy_of_settings(group: dict[str, Any]) -> dict[str, Any]:
    return {name: copy.copy(value) for name, value in group.items() if name != "params"}
