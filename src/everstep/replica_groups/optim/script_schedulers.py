"""Keeps the learning-rate schedulers that a script steps itself from running ahead of the job.

A script that calls `scheduler.step()` after every `optimizer.step()` does so after an aborted step
too. That call is undone before the next vote.

es.Optimizer calls `before_step` before each vote, and `step_decided` after it. `step_decided` takes
a snapshot. The next `before_step` compares it with the schedulers, to see what the script has done
in between.
"""

import copy
import dataclasses
import logging
from typing import Any

import torch

from everstep.replica_groups.optim.scheduler_states import (
    FollowedScheduler,
    SchedulerStates,
    are_equal,
)

_WRONG_INTERVAL = (
    "the script's scheduler.step() after an aborted step was %s. That pattern has changed, and "
    "the schedule may be off by that call. Call scheduler.step() only after a step that has "
    "committed, as in `if optimizer.step():`, or pass schedulers=[...] to es.Optimizer to call it "
    "after every step"
)
_UNDONE = "undone, since the script seemed to call it after every step"
_KEPT = "kept, since the script seemed to call it only occasionally"

log = logging.getLogger("everstep")


@dataclasses.dataclass(frozen=True)
class _Snapshot:
    """The schedulers' states and the optimizer's settings, right after a step was decided."""

    states: dict[FollowedScheduler, Any]
    # For each parameter group, its `lr` and all other entries except the parameters.
    settings: list[dict[str, Any]]
    # Each tensor among those settings, and a copy of it. A scheduler changes a tensor in place.
    tensor_values: list[tuple[torch.Tensor, torch.Tensor]]
    # Whether that step has committed.
    is_committed: bool


@dataclasses.dataclass(frozen=True)
class _Interval:
    """Whether the script steps its schedulers after every step, or less often, such as per epoch.

    Only in the first case is a call after an aborted step undone. In the second case the call marks
    the end of an epoch, and must stay. All replica groups need the same interval, to undo alike.
    """

    # True is the safer guess. If it is wrong, it harms only when an epoch's last step aborts.
    is_per_step: bool = True
    # `is_per_step` is a guess until we have seen what the script does after a committed step. An
    # aborted step proves nothing: the script may call `scheduler.step()` only after commits.
    is_guess: bool = True


class ScriptSchedulers:
    """Undoes the steps that the script makes with one optimizer's schedulers after an abort."""

    def __init__(self, optimizer: torch.optim.Optimizer, schedulers: SchedulerStates) -> None:
        self._optimizer = optimizer
        self._schedulers = schedulers
        self._snapshot: _Snapshot | None = None
        self._interval = _Interval()
        # The value of `schedulers.changes` that the interval was learned with.
        self._changes = 0
        # A `scheduler.step()` after an abort was undone or kept, according to `_interval`. The next
        # commit shows whether that was right.
        self._must_check_interval = False
        self._has_warned = False

    def before_step(self) -> None:
        """After a commit, learn the interval. After an abort, undo `scheduler.step()`."""
        self.undo_aborted_step()
        if self._snapshot is not None and self._snapshot.is_committed:
            self._check_interval(self._snapshot)
            self._interval = self._observed_interval()
            self._snapshot = None

    def _check_interval(self, after_commit: _Snapshot) -> None:
        """Warn if the script does not keep the interval by which an aborted step was handled."""
        if (
            self._must_check_interval
            and self._has_moved(after_commit) != self._interval.is_per_step
        ):
            self._has_warned = True
            log.warning(_WRONG_INTERVAL, _UNDONE if self._interval.is_per_step else _KEPT)
        self._must_check_interval = False

    def _has_moved(self, since: _Snapshot) -> bool:
        return not are_equal(self._states(), since.states)

    def _follow_changes(self) -> None:
        """Forget what holds only for the schedulers that the script had before."""
        self._schedulers.refresh()
        if self._changes != self._schedulers.changes:
            # A warm-up that is stepped after every step may leave one that is stepped per epoch.
            self._changes = self._schedulers.changes
            self._interval = _Interval(self._interval.is_per_step, is_guess=True)
            self._must_check_interval = False
        if self._snapshot is not None and list(self._snapshot.states) != self._schedulers.followed:
            self._snapshot = None

    def _observed_interval(self) -> _Interval:
        """Return the interval. While it is a guess, learn it from a committed step's snapshot."""
        if self._snapshot is None or not self._snapshot.is_committed or not self._interval.is_guess:
            return self._interval
        return _Interval(is_per_step=self._has_moved(self._snapshot), is_guess=False)

    def undo_aborted_step(self) -> None:
        """If the interval is per step, undo the `scheduler.step()` that follows an aborted step."""
        self._follow_changes()
        if self._snapshot is None or self._snapshot.is_committed:
            return
        # If no scheduler has moved, a changed `lr` was set by the script directly, and must stay.
        if not self._has_moved(self._snapshot):
            return
        self._must_check_interval = not self._has_warned
        if not self._interval.is_per_step:
            return
        for followed, state in self._snapshot.states.items():
            followed.scheduler.load_state_dict(copy.deepcopy(state))
        groups = self._optimizer.param_groups
        # The lengths differ if the script has added a parameter group since the snapshot.
        for group, settings in zip(groups, self._snapshot.settings, strict=False):
            group.update(settings)
        for tensor, value in self._snapshot.tensor_values:
            tensor.detach().copy_(value)

    def step_decided(self, is_committed: bool) -> None:
        """Take a snapshot if `before_step` will need one."""
        self._snapshot = None
        is_needed = not is_committed or self._interval.is_guess or self._must_check_interval
        if self._schedulers.followed and is_needed:
            settings = [_copy_of_settings(group) for group in self._optimizer.param_groups]
            tensors = [it for group in settings for it in group.values() if torch.is_tensor(it)]
            tensor_values = [(tensor, tensor.detach().clone()) for tensor in tensors]
            self._snapshot = _Snapshot(self._states(), settings, tensor_values, is_committed)

    def _states(self) -> dict[FollowedScheduler, Any]:
        return {it: copy.deepcopy(it.state()) for it in self._schedulers.followed}

    def interval_state(self) -> dict[str, bool]:
        """Return how often the script steps the schedulers, for a joiner or a checkpoint."""
        return dataclasses.asdict(self._observed_interval())

    def load_interval_state(self, state: dict[str, bool], *, is_from_checkpoint: bool) -> None:
        """Load a result of `interval_state`. It is empty if an earlier release saved it."""
        interval = _Interval(**state)
        # The script may have been edited since the checkpoint, so learn the interval again.
        self._interval = _Interval(
            interval.is_per_step, is_guess=interval.is_guess or is_from_checkpoint
        )
        self._changes = self._schedulers.changes
        self._snapshot = None
        self._must_check_interval = False


def _copy_of_settings(group: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value if isinstance(value, torch.Tensor) else copy.copy(value)
        for name, value in group.items()
        if name != "params"
    }
