"""Writes the file of `--stored-steps-file`, by which a batch script sees whether a run got anywhere.

The scheduler may kill the agent in the middle of a write, so its exit code cannot tell that.
"""

import logging
import threading
from collections.abc import Iterable

from everstep.core.memory.choice import Choice
from everstep.core.memory.parts import CheckpointId
from everstep.net.threads import start_daemon

# An exiting agent waits this long for the file. It is one line, so this need not scale.
EXIT_WAIT_S = 10.0

log = logging.getLogger("everstep.launcher")


class StoredSteps:
    """Appends the step of each new stored checkpoint to a file, unless `path` is None.

    The methods do not block, although the file may be on a shared disk. Call them under one lock.
    """

    def __init__(self, path: str | None) -> None:
        self._path = path
        # This is how each stage began when this agent first took part in it.
        self._beginnings: dict[str, Choice] = {}
        self._noted: set[CheckpointId] = set()
        self._latest_write: threading.Thread | None = None

    def note_beginning(self, name: str, choice: Choice) -> None:
        self._beginnings.setdefault(name, choice)

    def note_directory(self, name: str, stored: Iterable[CheckpointId]) -> None:
        """Note that the stage has a directory, in which these checkpoints are complete."""
        if self._path is None:
            return
        new = sorted(it for it in set(stored) - self._noted if self._is_new(name, it))
        self._noted.update(new)
        if new or self._latest_write is None:
            lines = "".join(f"{checkpoint.step}\n" for checkpoint in new)
            self._latest_write = start_daemon("everstep-stored-steps", _append, self._path, lines)

    def wait(self) -> None:
        if self._latest_write is not None:
            self._latest_write.join(EXIT_WAIT_S)

    def _is_new(self, name: str, checkpoint: CheckpointId) -> bool:
        """Return whether this run has saved the checkpoint, at another step than it began with."""
        began = self._beginnings.get(name)
        if began is None or checkpoint.generation < began.generation:
            return False
        return began.checkpoint is None or checkpoint.step != began.checkpoint.step


def _append(path: str, lines: str) -> None:
    try:
        with open(path, "a") as file:
            file.write(lines)
    except OSError as error:
        log.warning("--stored-steps-file cannot be written: %s", error)
