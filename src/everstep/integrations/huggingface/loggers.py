"""Opens and feeds the loggers of Hugging Face's Trainer, such as TensorBoard and W&B.

Loggers are callbacks of the Trainer, and write only in the job's main process. When its replica
group dies, a process of another group takes that role. replica_group.py calls these functions.
"""

import functools
from collections.abc import Mapping
from typing import Any

from everstep.integrations.overrides import wrap_methods
from everstep.integrations.replica_groups.trainer_saves import LoggerGuard


def guard_loggers(trainer: Any) -> None:
    """Let the training continue if one of the Trainer's own loggers cannot write."""
    for callback in _loggers_of(trainer):
        guard = LoggerGuard(callback, reopen=functools.partial(_drop_writer, callback))
        wrap_methods(callback, guard.call, "on_train_begin", "on_log", "on_train_end")


def _drop_writer(callback: Any) -> None:
    """Have TensorBoard's callback open a new file. After an error its writer takes nothing more."""
    if hasattr(callback, "tb_writer"):
        callback.tb_writer = None


def open_loggers(trainer: Any) -> None:
    """Open the progress bar, TensorBoard and W&B in a process that has become the main one.

    The trainer's own callbacks open them only in `on_train_begin`, and only in the main
    process. So that event is sent to them again.
    """
    event_arguments = trainer.args, trainer.state, trainer.control
    for callback in trainer.callback_handler.callbacks:
        if type(callback).on_train_begin.__module__.startswith("transformers."):
            # Callbacks such as W&B's run their setup only once. That run opened nothing, since
            # this was not the main process then. So have them run it again.
            if hasattr(callback, "_initialized"):
                callback._initialized = False
            callback.on_train_begin(
                *event_arguments, model=trainer.model, processing_class=trainer.processing_class
            )


def log_job_metrics(
    trainer: Any, metrics: Mapping[str, object], *, event_arguments: tuple[Any, Any, Any]
) -> None:
    """Send the job's metrics to W&B, TensorBoard and the like, but not to the terminal.

    `event_arguments` are the `args`, `state` and `control` of the Trainer's `on_log` event.
    """
    for callback in _loggers_of(trainer):
        callback.on_log(*event_arguments, logs=dict(metrics))


def _loggers_of(trainer: Any) -> list[Any]:
    callbacks = trainer.callback_handler.callbacks
    return [it for it in callbacks if type(it).__module__.startswith("transformers.integrations")]
