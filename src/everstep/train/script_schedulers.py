"""Tracks the learning-rate schedulers that a script steps itself, and never passes to Everstep.

There are two reasons to track them. A replica group that joins the job must get their state. And a
script that calls `scheduler.step()` after every `optimizer.step()` does so after an aborted step
too. Its schedule would run ahead of the job, so that call is undone before the next vote.

es.Optimizer calls `before_step` before each vote, and `step_decided` after it. `step_decided` takes
a snapshot. The next `before_step` compares it with the schedulers, to see what the script has done
in between.

A scheduler refers to its optimizer, but the optimizer has no reference back. So the schedulers are
found with `gc.get_referrers`; torch offers no other way.
"""

import contextlib
import copy
import dataclasses
import gc
import inspect
from collections.abc import Iterator
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

# `ScriptSchedulers.load_state_dict` matches saved states to schedulers by their attributes. It
# ignores these two attributes, which only say how far a scheduler has come.
_STEP_COUNTERS = ("last_epoch", "_step_count")


@dataclasses.dataclass(frozen=True)
class _Snapshot:
    """The schedulers' states and the optimizer's settings, right after a step was decided."""

    states: list[Any]
    # For each parameter group, its `lr` and all other entries except the parameters.
    settings: list[dict[str, Any]]
    # Each tensor among those settings, and a copy of it. A scheduler changes a tensor in place.
    tensor_values: list[tuple[torch.Tensor, torch.Tensor]]
    # Whether that step has committed.
    is_committed: bool


@dataclasses.dataclass(frozen=True)
class _Pace:
    """Whether the script steps its schedulers after every step, or less often, such as per epoch.

    Only in the first case is a call after an aborted step undone. In the second case the call marks
    the end of an epoch, and must stay. All replica groups need the same pace, to undo alike.
    """

    # True is the safer guess. If it is wrong, it harms only when an epoch's last step aborts.
    is_per_step: bool = True
    # `is_per_step` is a guess until we have seen what the script does after a committed step. An
    # aborted step proves nothing: the script may call `scheduler.step()` only after commits.
    is_guess: bool = True


class ScriptSchedulers:
    """The schedulers of one optimizer. A scheduler made after the first step is not found."""

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        """Take the optimizer and its wrapper, since a scheduler may have been given either."""
        self._optimizers = optimizers
        self._found: dict[str, Any] | None = None
        self._snapshot: _Snapshot | None = None
        self._pace = _Pace()

    def find(self) -> dict[str, Any]:
        """Return the schedulers by name, such as "StepLR 0".

        Every replica group has the same set of names. The first call is slow, since it looks at
        every object of the process.
        """
        if self._found is None:
            with _unfrozen(self._optimizers[0]):
                schedulers = _schedulers_of(self._optimizers)
            # Leave out the schedulers within another, such as a SequentialLR. The outer one's state
            # contains theirs.
            inner = [
                scheduler
                for container in schedulers
                for scheduler in vars(container).get("_schedulers", ())
            ]
            outer = [scheduler for scheduler in schedulers if scheduler not in inner]
            # Sort them, since the order of `gc.get_referrers` changes with each garbage collection.
            outer.sort(key=_class_and_lambda_lines)
            self._found = {
                f"{type(scheduler).__name__} {number}": scheduler
                for number, scheduler in enumerate(outer)
            }
        return self._found

    def before_step(self) -> None:
        """After a committed step, learn the pace. After an aborted one, undo `scheduler.step()`."""
        self._pace = self._observed_pace()
        self.undo_aborted_step()
        # The snapshot of a committed step serves only to learn the pace, so it is no longer needed.
        if self._snapshot is not None and self._snapshot.is_committed:
            self._snapshot = None

    def _observed_pace(self) -> _Pace:
        """Return the pace. If there is a snapshot of a committed step, learn the pace from it."""
        if self._snapshot is None or not self._snapshot.is_committed:
            return self._pace
        has_moved = not _are_equal(self._states(), self._snapshot.states)
        return _Pace(is_per_step=has_moved, is_guess=False)

    def undo_aborted_step(self) -> None:
        """If the pace is per step, undo the `scheduler.step()` that follows an aborted step."""
        # At a slower pace, such as per epoch, `step_decided` takes no snapshot of an aborted step.
        if self._snapshot is None or self._snapshot.is_committed:
            return
        # If no scheduler has moved, a changed `lr` was set by the script directly, and must stay.
        if _are_equal(self._states(), self._snapshot.states):
            return
        for scheduler, state in zip(self.find().values(), self._snapshot.states, strict=True):
            scheduler.load_state_dict(copy.deepcopy(state))
        groups = self._optimizers[0].param_groups
        # The lengths differ if the script has added a parameter group since the snapshot.
        for group, settings in zip(groups, self._snapshot.settings, strict=False):
            group.update(settings)
        for tensor, value in self._snapshot.tensor_values:
            tensor.detach().copy_(value)

    def step_decided(self, is_committed: bool) -> None:
        """Take a snapshot if `before_step` will need one."""
        self._snapshot = None
        must_learn_pace = is_committed and self._pace.is_guess
        may_have_to_undo = not is_committed and self._pace.is_per_step
        if self.find() and (must_learn_pace or may_have_to_undo):
            settings = [_copy_of_settings(group) for group in self._optimizers[0].param_groups]
            tensors = [it for group in settings for it in group.values() if torch.is_tensor(it)]
            tensor_values = [(tensor, tensor.detach().clone()) for tensor in tensors]
            self._snapshot = _Snapshot(self._states(), settings, tensor_values, is_committed)

    def _states(self) -> list[Any]:
        return [copy.deepcopy(_state_of(scheduler)) for scheduler in self.find().values()]

    def pace_state(self) -> dict[str, bool]:
        """Return how often the script steps the schedulers, for a joiner or a checkpoint."""
        return dataclasses.asdict(self._observed_pace())

    def load_pace_state(self, state: dict[str, bool], *, is_from_checkpoint: bool) -> None:
        """Load what `pace_state` has returned. `state` is empty if an earlier release saved it."""
        pace = _Pace(**state)
        # The script may have been edited since the checkpoint, so the job learns the pace again.
        self._pace = _Pace(pace.is_per_step, is_guess=pace.is_guess or is_from_checkpoint)

    def state_dict(self) -> dict[str, Any]:
        self.undo_aborted_step()
        return {name: _state_of(scheduler) for name, scheduler in self.find().items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Give each scheduler its state.

        Schedulers of one class may be numbered differently in each process. If a warm-up and a
        decay are both a LinearLR, "LinearLR 0" may be the warm-up here and the decay in `state`. So
        each scheduler takes the saved state of its class that best matches its own attributes.
        """
        schedulers = self.find()
        unclaimed = {name: state[name] for name in schedulers}
        for scheduler in schedulers.values():
            scores = {
                name: _count_equal_settings(scheduler, saved)
                for name, saved in unclaimed.items()
                if type(schedulers[name]) is type(scheduler)
            }
            best = max(scores, key=scores.__getitem__)
            scheduler.load_state_dict(unclaimed.pop(best))
        self._snapshot = None


def _state_of(scheduler: Any) -> dict[str, Any]:
    """Return the scheduler's state, without any scheduler or optimizer that it merely holds.

    A warm-up may hold the scheduler that follows it. That one is found and saved by itself.
    """
    return {
        name: value
        for name, value in scheduler.state_dict().items()
        if not isinstance(value, LRScheduler | torch.optim.Optimizer)
    }


def _are_equal(one: Any, other: Any) -> bool:
    """Compare two states. Unlike `==`, this copes with tensors and arrays in them."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_are_equal(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_are_equal, one, other))
    if hasattr(one, "shape") and type(one) is type(other):
        return one.shape == other.shape and bool((one == other).all())
    return type(one) is type(other) and bool(one == other)


def _class_and_lambda_lines(scheduler: Any) -> tuple[str, list[int]]:
    """Return the key to sort by: the class name, and the source lines of a LambdaLR's functions.

    Two LambdaLRs may differ only in their functions, so `load_state_dict` cannot tell them apart by
    their settings. Sorting by the lines gives each the same name in every replica group.
    """
    functions = vars(scheduler).get("lr_lambdas", ())
    lines = [it.__code__.co_firstlineno for it in functions if inspect.isfunction(it)]
    return type(scheduler).__name__, lines


def _count_equal_settings(scheduler: Any, saved: dict[str, Any]) -> int:
    """Count the scheduler's plain attributes, such as `gamma`, that are the same in `saved`."""
    return sum(
        isinstance(value, int | float | str | dict) and repr(value) == repr(saved.get(key))
        for key, value in vars(scheduler).items()
        if key not in _STEP_COUNTERS
    )


@contextlib.contextmanager
def _unfrozen(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Undo `gc.freeze()` within the block, if that has hidden the optimizer from searches.

    Scripts call `gc.freeze()` to shorten garbage collections. Checking the optimizer is enough: its
    schedulers are made after it, so they can be frozen only if the optimizer is frozen too.
    """
    is_frozen = _is_frozen(optimizer)
    if is_frozen:
        gc.unfreeze()
    try:
        yield
    finally:
        if is_frozen:
            gc.freeze()


def _is_frozen(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether `gc.freeze()` has hidden the optimizer from `gc.get_referrers`.

    The optimizer refers to its own attributes, so it is among their referrers unless it is hidden.
    """
    # Depending on the version of Python, an object refers to its __dict__ or to the values in it.
    owners = gc.get_referrers(vars(optimizer), optimizer.param_groups)
    return all(owner is not optimizer for owner in owners)


def _schedulers_of(optimizers: tuple[torch.optim.Optimizer, ...]) -> list[Any]:
    # To the garbage collector, what refers to the optimizer is either the scheduler itself or the
    # scheduler's __dict__. So also look for the owners of the dicts that refer to the optimizer.
    #
    # gc.get_objects() would be simpler. But its result would include tuples that another thread is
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
    return {
        name: value if isinstance(value, torch.Tensor) else copy.copy(value)
        for name, value in group.items()
        if name != "params"
    }
