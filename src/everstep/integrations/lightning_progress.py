"""Keeps the progress of Lightning's Trainer equal to the job's: its steps, batches and callbacks.

The Trainer counts as if it trained alone, and nothing failed. EverstepStrategy (lightning.py) calls
these functions to correct its counters in each step, and to hand its progress to a joiner.
"""

import math
from collections.abc import Mapping
from typing import Any

from everstep.integrations.trainer import ReplicaGroupLoader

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
    """Return whether the epoch's batches so far are no multiple of `accumulate_grad_batches`."""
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


def _is_whole_epoch(setting: Any) -> bool:
    """Return whether a Trainer's setting means the whole epoch. 1.0 does, but 1 means one batch."""
    return isinstance(setting, float) and setting == 1.0


# ---- what a joiner fetches, besides the model, the optimizers and the sampler


def progress_of(trainer: Any) -> Mapping[str, object]:
    return {
        "loops": trainer.fit_loop.state_dict(),
        "callbacks": [callback.state_dict() for callback in trainer.callbacks],
        "folders": [getattr(callback, "dirpath", None) for callback in trainer.callbacks],
        "versions": [logger.version for logger in trainer.loggers],
        "precision": trainer.precision_plugin.state_dict(),
    }


def load_progress(trainer: Any, state: dict[str, Any]) -> None:
    """Load what `progress_of` has returned in another group."""
    # Loading the loops' state makes Lightning act as after a resume. That is wrong at the start
    # of a job, where the groups fetch the first group's state before any batch.
    has_begun_training = any(state["loops"]["epoch_loop.batch_progress"]["total"].values())
    if has_begun_training:
        trainer.fit_loop.load_state_dict(state["loops"])
    # A logger's version names its run, as in `version_0`. All groups must log to the same one.
    for logger, version in zip(trainer.loggers, state["versions"], strict=True):
        if hasattr(logger, "_version"):
            logger._version = version
    for callback, folder, callback_state in zip(
        trainer.callbacks, state["folders"], state["callbacks"], strict=True
    ):
        if folder is not None:
            callback.dirpath = folder
        if callback_state:
            callback.load_state_dict(callback_state)
    trainer.precision_plugin.load_state_dict(state["precision"])
