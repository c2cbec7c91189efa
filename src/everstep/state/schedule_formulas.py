"""Finds a scheduler's rates at a distant count, without a call of `step()` for each count between.

accelerate steps a scheduler once for each rank, so a long training's count reaches the hundreds of
millions. Most schedulers have a *formula* for any count, which `step(count)` evaluates.
"""

import bisect
import copy
import math
import types
import warnings
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, SequentialLR

from everstep.torch_private.schedulers import (
    NOT_SETTINGS,
    count_in,
    inner_schedulers,
    milestones_of,
    step_to,
)

# Up to this many steps are made singly, which takes a few seconds. A formula rounds differently.
SINGLE_STEPS_MAX = 10**6


def rates_at(scheduler: Any, count: int) -> list[float] | None:
    """Return the rates at a count, without changing the scheduler, or None if it has no formula."""
    if isinstance(scheduler, SequentialLR):
        starts = [0, *milestones_of(vars(scheduler))]
        phase = bisect.bisect_right(starts, count) - 1
        return rates_at(inner_schedulers(vars(scheduler))[phase], count - starts[phase])
    if not isinstance(scheduler, LRScheduler):
        return None
    # A rate that follows from the previous one becomes NaN.
    groups = [{**it, "lr": math.nan} for it in scheduler.optimizer.param_groups]
    trial: Any = copy.copy(scheduler)
    trial.optimizer = types.SimpleNamespace(param_groups=groups, step=None)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            type(trial).step(trial, count)
    except TypeError, ValueError, LookupError, ArithmeticError, AttributeError:
        return None
    rates = [float(it["lr"]) for it in groups]
    return None if any(map(math.isnan, rates)) else rates


def advance(scheduler: Any, times: int, single_steps_max: int = SINGLE_STEPS_MAX) -> None:
    """Do as this many calls of `scheduler.step()`."""
    if type(scheduler) is LambdaLR and times > 1:
        # It only ever evaluates its formula.
        scheduler.last_epoch += times - 1
        times = 1
    while isinstance(scheduler, SequentialLR) and times > single_steps_max:
        times -= _advance_in_phase(scheduler, times, single_steps_max)
    if times > single_steps_max:
        count = count_in(vars(scheduler)) + times
        before = dict(vars(scheduler))
        scheduler.step()
        times -= 1
        changed = {key for key, value in vars(scheduler).items() if value is not before.get(key)}
        # A formula would not advance a counter of the scheduler's own.
        if changed <= NOT_SETTINGS and rates_at(scheduler, count) is not None:
            step_to(scheduler, count)
            return
    for _ in range(times):
        scheduler.step()


def _advance_in_phase(scheduler: SequentialLR, times: int, single_steps_max: int) -> int:
    """Make these steps, but none beyond the next milestone. Return how many were made."""
    milestones = milestones_of(vars(scheduler))
    phase = bisect.bisect_right(milestones, scheduler.last_epoch)
    times = min([times, *(it - scheduler.last_epoch for it in milestones[phase:])])
    advance(inner_schedulers(vars(scheduler))[phase], times - 1, single_steps_max)
    scheduler.last_epoch += times - 1
    scheduler.step()
    return times
