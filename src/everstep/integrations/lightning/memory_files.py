"""Lets a ModelCheckpoint choose the files of an undisturbed run, after a resume from memory.

Lightning forgets its best checkpoints if the callback's `dirpath` has changed, as it does at each
start under Hydra, or with a logger's version. Here a job keeps its first folder. The next job gets
the scores and the paths, but writes and deletes only in the folder that its own script names.
"""

import contextlib
import glob
from collections.abc import Callable
from typing import Any

from everstep.integrations.memory.steps import TrainerSteps
from everstep.integrations.overrides import override_methods

_PATHS = ("dirpath", "best_model_path", "kth_best_model_path", "last_model_path")


class CheckpointFiles:
    """The files of one ModelCheckpoint. A method that takes `original` replaces the callback's."""

    def __init__(self, callback: Any, name: str, steps: TrainerSteps) -> None:
        self._callback = callback
        self._name = name
        self._steps = steps
        self._files = steps.files

    def install(self) -> contextlib.ExitStack:
        """Replace the callback's methods, until the result is closed."""
        return override_methods(self._callback, self.file_exists, self._should_remove_checkpoint)

    def adapted(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Return what the callback is to load in place of its saved state."""
        if not saved.get("dirpath"):
            return saved
        locate = self._files.locate
        state = saved | {key: locate(str(saved[key])) for key in _PATHS if key in saved}
        if "best_k_models" in saved:
            state["best_k_models"] = {locate(key): it for key, it in saved["best_k_models"].items()}
        has_moved = state["dirpath"] != str(self._callback.dirpath)
        best = state.get("best_model_path", "")
        pattern = f"{glob.escape(state['dirpath'])}/*{self._callback.FILE_EXTENSION}"
        if self._steps.is_same_job:
            self._callback.dirpath = state["dirpath"]
        elif self._files.has_lost_best(self._name, best, own_files="" if has_moved else pattern):
            # With another `dirpath`, the callback ignores the scores.
            return state | {"dirpath": None, "best_model_path": ""}
        return state | {"dirpath": self._callback.dirpath}

    def file_exists(self, original: Callable[..., bool], filepath: Any, trainer: Any) -> bool:
        """Let a repeated step replace its own file. Lightning would add a second one with "-v1"."""
        place = (self._name, trainer.global_step, str(filepath))
        if self._files.is_from_lost_step(*place):
            return False
        exists = original(filepath, trainer)
        if not exists:
            self._files.note_new(*place)
        return exists

    def _should_remove_checkpoint(
        self, original: Callable[..., bool], trainer: Any, previous: str, current: str
    ) -> bool:
        """Spare the files of other folders in remote storage too, as Lightning does on a disk."""
        folder = str(self._callback.dirpath).rstrip("/")
        is_elsewhere = "://" in previous and not previous.startswith(f"{folder}/")
        return not is_elsewhere and original(trainer, previous, current)
