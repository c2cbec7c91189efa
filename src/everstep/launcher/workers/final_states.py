"""Keeps a group's final state in the agent's memory, where it outlives the group's workers.

When the training ends, one group of the job writes its state into these files
(engine/last_lines.py). If the script's last lines then fail, that group's next workers begin with
it. If the job fails, the agent has it written to the disk.
"""

import logging
import os
import subprocess
import time
from pathlib import Path

from everstep.core.restarts.script_note import Rerun
from everstep.launcher.config.settings import JobSettings
from everstep.net.memory_file import memory_file
from everstep.settings.worker_environment import FINAL_STATE, RERUN

# The agent imports no torch, so this program reads the files.
_WRITER = "everstep.engine.final_state"

log = logging.getLogger("everstep.launcher")


class FinalStates:
    """Has a file in memory for each worker of this node. Most stay empty."""

    def __init__(self, settings: JobSettings) -> None:
        self._settings = settings
        # For each group, the descriptor of each local rank's file.
        self._files: dict[str, list[int]] = {}
        self._saved: set[str] = set()
        # This says where the latest state has been written, for the end of the log.
        self.where = ""

    def variables(self, group: str, local_rank: int, rerun: Rerun) -> dict[str, str]:
        """Return the variables that show a worker its own file, and that of local rank 0."""
        if group not in self._files:
            workers = range(self._settings.node.local_world_size)
            self._files[group] = [memory_file("everstep-final-state") for _ in workers]
        if rerun is not Rerun.WITH_KEPT:
            self._saved.discard(group)
        paths = self._paths(group)
        return {FINAL_STATE: f"{paths[local_rank]}:{paths[0]}", RERUN: rerun.value}

    def save(self, group: str) -> str:
        """Write the group's state to the disk, if it is here and unsaved. Return `where` if so."""
        files = self._files.get(group)
        if not files or not os.fstat(files[0]).st_size or group in self._saved:
            return ""
        self._saved.add(group)
        folder = Path(time.strftime("everstep-final-%Y%m%d-%H%M%S")).absolute()
        command = [self._settings.python, "-m", _WRITER, str(folder), *self._paths(group)]
        # In a session of its own, the program does not get the Ctrl-C that ends the job.
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, start_new_session=True
        )
        if done.returncode != 0:
            why = done.stderr.strip().rpartition("\n")[2]
            log.error("the final weights could not be written to %s: %s", folder, why)
            return ""
        self.where = done.stdout.strip()
        return self.where

    def save_all(self) -> None:
        for group in self._files:
            self.save(group)

    def forget(self, group: str) -> None:
        for descriptor in self._files.pop(group, ()):
            os.close(descriptor)

    def close(self) -> None:
        for group in list(self._files):
            self.forget(group)

    def _paths(self, group: str) -> list[str]:
        return [f"/proc/{os.getpid()}/fd/{descriptor}" for descriptor in self._files[group]]
