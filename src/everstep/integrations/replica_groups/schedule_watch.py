"""Warns if a training that counts epochs will outlast its learning rate schedule.

A script plans its schedule for the steps that its epochs take with all groups. While a group is
down, each step has fewer samples, so the epochs take more steps. Those may have a rate of 0.
"""

import logging
import math
from collections.abc import Iterable
from typing import Any

from torch.optim import lr_scheduler

from everstep.integrations.replica_groups.trainer import ReplicaGroupLoader
from everstep.replica_groups.manager import Manager, engine_of

_OVERRUN = (
    "with {groups} of {announced} replica groups, the epochs will take {expected:,} steps instead "
    "of {planned:,}. The extra steps are beyond the end of the learning rate schedule, where the "
    "rate may be 0. Bring the missing groups back, or {remedy}"
)
_ENDLESS = (
    *(lr_scheduler.ConstantLR, lr_scheduler.CosineAnnealingWarmRestarts, lr_scheduler.CyclicLR),
    *(lr_scheduler.ExponentialLR, lr_scheduler.ReduceLROnPlateau, lr_scheduler.StepLR),
)
# The schedules of transformers are partial functions. One that ends has one of these arguments.
_LENGTHS = frozenset({"num_training_steps", "num_decay_steps"})

log = logging.getLogger("everstep")


class ScheduleWatch:
    """Compares the steps that the epochs will take with those that they take with all groups."""

    def __init__(self, manager: Manager, remedy: str) -> None:
        """`remedy` completes the warning. It may contain `{planned}`, the number of steps."""
        self._manager = manager
        self._remedy = remedy
        self._reported_excess = 0

    def check(
        self,
        loader: ReplicaGroupLoader,
        schedulers: Iterable[Any],
        epochs: float,
        accumulation: int,
    ) -> None:
        """Call this after each step. It warns and notifies, and again if the excess has doubled."""
        engine = engine_of(self._manager)
        settings = engine.settings()
        groups = engine.num_participants()
        if not 0 < groups < settings.announced_groups or not any(map(_may_end, schedulers)):
            return
        planned = math.ceil(epochs * math.ceil(len(loader) / accumulation))
        samples_per_step = loader.batch_size * accumulation * groups * settings.group.size
        steps_left = math.ceil(loader.samples_left(epochs) / samples_per_step)
        expected = self._manager.current_step() + steps_left
        if expected - planned <= 2 * self._reported_excess:
            return
        self._reported_excess = expected - planned
        text = _OVERRUN.format(
            groups=groups,
            announced=settings.announced_groups,
            expected=expected,
            planned=planned,
            remedy=self._remedy.format(planned=planned),
        )
        engine.status.note_anomalies(schedule_overrun=text)
        if self._manager.is_main:
            log.warning("%s", text)


def _may_end(scheduler: Any) -> bool:
    """Return False for a scheduler that is known to have no last step."""
    # accelerate wraps the script's scheduler.
    scheduler = getattr(scheduler, "scheduler", scheduler)
    if isinstance(scheduler, lr_scheduler.LambdaLR):
        return any(map(_may_function_end, scheduler.lr_lambdas))
    return scheduler is not None and not isinstance(scheduler, _ENDLESS)


def _may_function_end(function: Any) -> bool:
    module = getattr(getattr(function, "func", function), "__module__", None) or ""
    has_length = not _LENGTHS.isdisjoint(getattr(function, "keywords", ()))
    return has_length or not module.startswith("transformers.")
