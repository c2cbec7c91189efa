"""Follows the files that a trainer writes, such as its best checkpoint, through a resume.

The script may name another output folder at each start, or change into it. And a repeated step
finds the files that its first execution has written.
"""

import glob
import os

import fsspec  # type: ignore[import-untyped]
import xxhash

from everstep.core.memory.messages import NoteFile
from everstep.memory.stage import Stage

_BEST_IS_MISSING = (
    "the last job's best checkpoint {} does not exist, so the best model of this job is chosen "
    "among its own checkpoints"
)


class OutputFiles:
    """Answers the adapters' questions about the trainer's files, on one rank."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        # The working directory of the process that has saved the checkpoint, if it was another.
        self._earlier_cwd = ""
        self._has_best: dict[str, bool] = {}

    def expect_resume(self, cwd: str) -> None:
        if cwd != os.getcwd() and os.path.isdir(cwd):
            self._earlier_cwd = cwd

    def locate(self, path: str) -> str:
        """Return where a path from the checkpoint is now."""
        return os.path.join(self._earlier_cwd, path) if path and "://" not in path else path

    def has_lost_best(self, owner: str, path: str, *, own_files: str = "") -> bool:
        """Return whether the best checkpoint of the last job is missing, and warn if it is.

        All ranks call this together, while they load the checkpoint. `path` is "" if there is none.
        If it lies in this job's folder, `own_files` is a pattern for the checkpoints there.
        """
        if owner not in self._has_best:
            is_there = not path or _may_exist(path) or self._may_be_replaced(own_files)
            self._has_best[owner] = self._stage.any_rank(is_there)
            if not self._has_best[owner]:
                self._stage.agent.warn(_BEST_IS_MISSING.format(path))
        return not self._has_best[owner]

    def _may_be_replaced(self, own_files: str) -> bool:
        """Return whether a later step, which is now repeated, may have written a better checkpoint."""
        if not own_files or self._stage.choice.history.rollback_generation:
            return False
        return "://" in own_files or any(glob.iglob(own_files))

    def note_new(self, owner: str, step: int, path: str) -> None:
        """Note that `owner` is about to create this file."""
        self._stage.agent.tell(NoteFile(_digest(owner, step, path)))

    def is_from_lost_step(self, owner: str, step: int, path: str) -> bool:
        """Return whether an earlier attempt has created the file, in a step that is now repeated."""
        choice = self._stage.choice
        return choice.checkpoint is not None and _digest(owner, step, path) in choice.noted_files


def _digest(owner: str, step: int, path: str) -> int:
    return xxhash.xxh3_64_intdigest(repr((owner, step, path)).encode())


def _may_exist(path: str) -> bool:
    """Return False only if the file is known to be missing."""
    try:
        if "://" in path:
            file_system, inner_path = fsspec.core.url_to_fs(path)
            file_system.info(inner_path)
        else:
            os.stat(path)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True
