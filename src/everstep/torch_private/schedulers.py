"""Reads the private attributes of learning-rate schedulers, which are also keys of their states.

The functions that read take a scheduler's `vars()` or its `state_dict()`. A saved state has no methods, so
`get_last_lr()` does not serve, and torch has no public way to the schedulers within another.
"""

from collections.abc import Mapping, Sequence
from typing import Any

# These attributes only say how far a scheduler has come.
STEP_COUNTERS = frozenset({"last_epoch", "_step_count"})
# These attributes are counters or derived values, and not settings.
NOT_SETTINGS = STEP_COUNTERS | {
    "_last_lr",
    "_is_initial",
    "_get_lr_called_within_step",
    "_schedule_phases",
    "base_lrs",
    "best",
    "num_bad_epochs",
    "cooldown_counter",
    "T_cur",
    "T_i",
}


def last_rates(attributes: Mapping[str, Any]) -> Any:
    """Return the rates that the scheduler has set most recently, or None."""
    return attributes.get("_last_lr")


def milestones_of(attributes: Mapping[str, Any]) -> Sequence[int]:
    """Return the counts at which a SequentialLR goes on to its next scheduler."""
    return attributes.get("_milestones") or ()


def inner_schedulers(attributes: Mapping[str, Any]) -> Sequence[Any]:
    """Return the schedulers within a SequentialLR or a ChainedScheduler, or their states."""
    return attributes.get("_schedulers") or ()


def count_in(attributes: Mapping[str, Any]) -> int:
    """Return how often the scheduler was stepped, or 0 if it does not show that."""
    # A ChainedScheduler has no counter of its own.
    if "last_epoch" not in attributes and (inner := inner_schedulers(attributes)):
        return count_in(inner[0] if isinstance(inner[0], Mapping) else vars(inner[0]))
    return int(attributes.get("last_epoch", 0))


def repeat_first_step(scheduler: Any) -> None:
    """Have a scheduler that was just built set its optimizer's rates once more."""
    scheduler.last_epoch -= 1
    scheduler._initial_step()


def step_to(scheduler: Any, count: int) -> None:
    """Have a scheduler set the rates that its formula gives for this count."""
    if hasattr(scheduler, "_step_count"):
        scheduler._step_count += count - scheduler.last_epoch - 1
    scheduler.step(count)
