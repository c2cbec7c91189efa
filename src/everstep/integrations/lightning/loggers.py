"""Continues the logs of Lightning's Trainer in a process that has become the main one.

Only the job's main process writes logs. When its replica group dies, a process of another group
takes that role, and EverstepStrategy calls `continue_logs` there.
"""

import csv
import functools
from typing import Any

from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.lightning.stock import close_files
from everstep.integrations.overrides import wrap_methods
from everstep.integrations.replica_groups.trainer_saves import LoggerGuard

# Which package this base class comes from is known only at run time, so mypy cannot check it.
_ExperimentWriter: Any = import_lightning("loggers.csv_logs").ExperimentWriter


def guard_logger(logger: Any) -> None:
    """Let the training continue if this logger cannot write."""
    guard = LoggerGuard(logger, reopen=functools.partial(close_files, logger))
    writing = "log_metrics", "log_hyperparams", "save", "finalize", "after_save_checkpoint"
    wrap_methods(logger, guard.call, *writing)


def continue_logs(trainer: Any) -> None:
    """Have the Trainer's loggers add to what the former main process has written."""
    for logger in trainer.loggers:
        is_csv = isinstance(logger, import_lightning("loggers").CSVLogger)
        # Lightning's own writer would begin by deleting the former main process's file.
        if is_csv:
            logger._experiment = _SharedCsv(logger.log_dir)
    if getattr(trainer, "enable_autolog_hparams", True):
        import_lightning("loggers.utilities")._log_hyperparams(trainer)


class _SharedCsv(_ExperimentWriter):  # type: ignore[misc]  # untyped base
    """Writes the file of a CSVLogger, and keeps the lines that other groups wrote earlier."""

    def _check_log_dir_exists(self) -> None:
        """Do nothing. Lightning's method would delete what other groups have written."""

    def save(self) -> None:
        """Append the new lines, under the columns that the file already has."""
        if self._fs.isfile(self.metrics_file_path):
            with self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        super().save()
