"""Ends a training that counts epochs at the last step of its learning rate schedule.

A script plans its schedule for the steps that its epochs take with all groups. While a group is
down, each step has fewer samples, so the epochs would take more steps. In those, a rate may be 0,
or rise again.
"""

import logging
import math
from collections.abc import Iterable
from typing import Any

from torch.optim import lr_scheduler

from everstep.integrations.replica_groups.trainer import ReplicaGroupLoader
from everstep.replica_groups.manager import Manager, engine_of

_ENDS = (
    "the training ends at step {step:,} with its learning rate schedule. {left:,} samples of its "
    "epochs are left, because steps had fewer groups than planned"
)
_ENDLESS = (
    *(lr_scheduler.ConstantLR, lr_scheduler.CosineAnnealingWarmRestarts, lr_scheduler.CyclicLR),
    *(lr_scheduler.ExponentialLR, lr_scheduler.ReduceLROnPlateau, lr_scheduler.StepLR),
)
# The schedules of transformers are partial functions. One that ends has one of these arguments.
_LENGTHS = frozenset({"num_training_steps", "num_decay_steps"})

log = logging.getLogger("everstep")


def ends_with_schedule(
    manager: Manager,
    loader: ReplicaGroupLoader,
    schedulers: Iterable[Any],
    epochs: float,
    accumulation: int,
) -> bool:
    """Return whether the training must end before its epochs do, and if so log and notify.

    Call this after each step, and after a resume. All groups get the same answer.
    """
    planned = math.ceil(epochs * math.ceil(len(loader) / accumulation))
    if manager.current_step() < planned or not any(map(_may_end, schedulers)):
        return False
    left = math.ceil(loader.samples_left(epochs))
    if not 0 < left <= _samples_of_absent_groups(manager, loader, epochs, accumulation):
        return False
    text = _ENDS.format(step=manager.current_step(), left=left)
    engine_of(manager).status.note_anomalies(schedule_overrun=text)
    if manager.is_main:
        log.warning("%s", text)
    return True


def _samples_of_absent_groups(
    manager: Manager, loader: ReplicaGroupLoader, epochs: float, accumulation: int
) -> int:
    """Return how many samples absent groups may have left over, at most.

    If more are left, the script has planned more steps than it has batches, as a GAN does.
    """
    settings = engine_of(manager).settings()
    missed = manager.current_step() * settings.announced_groups - manager.batches_committed()
    if missed <= 0:
        return 0
    # Each epoch may end with a short step, and the samples of the latest step may be drawn again.
    unfilled = (math.ceil(epochs) + 1) * settings.announced_groups
    return (missed + unfilled) * loader.batch_size * accumulation * settings.group.size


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
