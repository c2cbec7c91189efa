"""Keeps the progress of Lightning's Trainer equal to the job's: its steps, batches and epochs.

The Trainer counts as if it trained alone, and nothing failed. EverstepStrategy calls
these functions to correct its counters in each step, and after it has loaded a state.
"""

import math
from typing import Any

from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.lightning.stock import callbacks_of
from everstep.integrations.replica_groups.schedule_watch import ends_with_schedule
from everstep.integrations.replica_groups.trainer import ReplicaGroupLoader
from everstep.replica_groups.manager import Manager

# ---- in each step


def correct_step_count(trainer: Any, step: int) -> None:
    """Set the Trainer's counters to the job's `step`. The Trainer also counts aborted steps.

    Call this within the strategy's `optimizer_step`, once the step is decided.
    """
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        step_counter = loop.automatic_optimization.optim_progress.optimizer.step
        # `_batches_that_stepped` numbers the loggers' entries. The Trainer increments it later.
        loop._batches_that_stepped = step - 1
    else:
        step_counter = loop.manual_optimization.optim_step_progress
    step_counter.total.ready = step
    # `completed` is the Trainer's `global_step`. The Trainer adds one to it after this call.
    step_counter.total.completed = step - 1


def is_mid_accumulation(trainer: Any) -> bool:
    """Return whether the epoch's batches so far do not fill whole accumulation cycles."""
    batches_in_epoch = trainer.fit_loop.epoch_loop.batch_progress.current.ready
    return bool(batches_in_epoch % trainer.accumulate_grad_batches != 0)


def update_epoch_length(trainer: Any, loader: ReplicaGroupLoader) -> None:
    """Tell the Trainer's loop how many batches are left, and whether this one is the last.

    An epoch ends when its samples are used up. How many batches that takes depends on which
    groups are there.
    """
    loop = trainer.fit_loop
    progress = loop.epoch_loop.batch_progress
    # `progress.current.ready` counts the batches of this epoch so far, including this one.
    if _is_whole_epoch(trainer.limit_train_batches):
        loop.max_batches = progress.current.ready + loader.batches_left
        if _is_whole_epoch(trainer.val_check_interval):
            # With this value, Lightning validates after the last batch of the epoch.
            trainer.val_check_batch = math.inf
    progress.is_last_batch = loader.is_at_end or progress.current.ready >= loop.max_batches
    # The fetcher must not stop at `len(loader)`, which is right only if all groups are present.
    loop._data_fetcher.length = None
    loop._data_fetcher.done = False


def stop_with_schedule(trainer: Any, loader: ReplicaGroupLoader, manager: Manager) -> None:
    """Stop at the end of a schedule. That needs whole epochs, and no limit of steps."""
    epochs = trainer.max_epochs or 0
    if trainer.max_steps <= 0 < epochs and _is_whole_epoch(trainer.limit_train_batches):
        schedulers = (it.scheduler for it in trainer.lr_scheduler_configs if it.interval == "step")
        # With this callback, `estimated_stepping_batches` plans a step for each batch.
        is_changing = callbacks_of(trainer, "GradientAccumulationScheduler")
        accumulation = 1 if is_changing else trainer.accumulate_grad_batches
        trainer.should_stop |= ends_with_schedule(manager, loader, schedulers, epochs, accumulation)


def _is_whole_epoch(setting: Any) -> bool:
    """Return whether a Trainer's setting means the whole epoch. 1.0 does, but 1 means one batch."""
    return isinstance(setting, float) and setting == 1.0


# ---- after a resume or a rejoin


def end_restart(loop: Any) -> None:
    """Make a loop and its inner loops continue as if they had never loaded a state.

    After a load, Lightning expects to be somewhere within a batch's hooks, and lacks the metrics.
    So it treats the next validation and the epoch's end in a special way, as by skipping a step of
    the schedulers. A group that does so would differ from the others.
    """
    loop._restarting = False
    # Before release 2.5, Lightning has only that flag.
    if hasattr(loop, "on_iteration_done"):
        loop.on_iteration_done()
    for inner in vars(loop).values():
        if isinstance(inner, import_lightning("loops")._Loop):
            end_restart(inner)


def is_between_batches(trainer: Any) -> bool:
    """Return whether the Trainer's next action is to draw a batch of the current epoch."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    return bool(progress.total.ready == progress.total.completed and not progress.is_last_batch)


def is_within_epoch(trainer: Any) -> bool:
    epochs = trainer.fit_loop.epoch_progress.total
    return bool(epochs.started > epochs.processed)


def lacks_monitored_metric(trainer: Any) -> bool:
    """Return whether a scheduler such as ReduceLROnPlateau has no value to go by."""
    configs = trainer.lr_scheduler_configs
    return any(
        it.reduce_on_plateau and it.monitor not in trainer.callback_metrics for it in configs
    )
