"""Opens and feeds the loggers of Hugging Face's Trainer, such as TensorBoard and W&B.

Loggers are callbacks of the Trainer, and write only in the job's main process. When its replica
group dies, a process of another group takes that role. huggingface.py calls these functions.
"""

from collections.abc import Mapping
from typing import Any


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
    for callback in trainer.callback_handler.callbacks:
        if type(callback).__module__.startswith("transformers.integrations"):
            callback.on_log(*event_arguments, logs=dict(metrics))
