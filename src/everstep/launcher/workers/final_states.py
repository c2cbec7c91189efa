"""Keeps a group's final state in the agent's memory, where it outlives the group's workers.

When the training ends, one group of the job writes its state into these files
(replica_groups/engine/loop/final_state.py). If the main rank then fails in the code after the loop, the agent has the
state written to disk. That group's next workers load it to run that code again, which is a *rerun*.
"""

import logging
import os
import subprocess
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from everstep.core.restarts.restart_events import StartWorkers
from everstep.launcher.config.settings import JobSettings
from everstep.net.memory_file import memory_file
from everstep.settings.worker_environment import FINAL_STATE, PROVEN_END, RERUN

# The agent imports no torch, so this program reads the files.
_WRITER = "everstep.replica_groups.engine.loop.final_state"

log = logging.getLogger("everstep.launcher")


class FinalStates:
    """Holds a file in memory for each worker's final state, and writes the states to disk.

    A group's files stay empty unless it is the group that keeps the job's final state.
    """

    def __init__(self, settings: JobSettings) -> None:
        self._settings = settings
        # For each group, the descriptor of each local rank's file.
        self._files: dict[str, list[int]] = {}
        # For each group, the time at which the state that is on the disk was copied.
        self._saved: dict[str, int] = {}
        # A large state takes minutes to write, for which no rerun should wait.
        self._writer = ThreadPoolExecutor(1, "everstep-final-state")
        self._writes: list[Future[None]] = []
        self._is_ending = False
        # For each group, a sentence that says where its latest state has been written.
        self._where: dict[str, str] = {}

    @property
    def where(self) -> str:
        """A text that says where this node has written final states, or "" if it has none."""
        return "; ".join(self._where.values())

    def variables(self, start: StartWorkers, local_rank: int) -> dict[str, str]:
        """Return the variables that show a worker its own file, and that of local rank 0."""
        if start.group not in self._files:
            workers = range(self._settings.node.local_world_size)
            self._files[start.group] = [memory_file("everstep-final-state") for _ in workers]
        paths = self._paths(start.group)
        return {
            FINAL_STATE: f"{paths[local_rank]}:{paths[0]}",
            RERUN: start.rerun.value,
            PROVEN_END: ":".join(map(str, start.proven_end)),
        }

    def save(self, group: str) -> None:
        """Begin to write the group's state to the disk, if it is here and unsaved."""
        if group not in self._files:
            return
        status = os.fstat(self._files[group][0])
        if status.st_size and self._saved.get(group) != status.st_mtime_ns:
            self._saved[group] = status.st_mtime_ns
            self._writes.append(self._writer.submit(self._write, group, self._paths(group)))

    def _write(self, group: str, paths: list[str]) -> None:
        folder = Path(time.strftime("everstep-final-%Y%m%d-%H%M%S")).absolute()
        command = [self._settings.python, "-m", _WRITER, str(folder), *paths]
        # In a session of its own, the program does not get the Ctrl-C that ends the job.
        done = subprocess.run(
            command, capture_output=True, text=True, check=False, start_new_session=True
        )
        if done.returncode != 0:
            del self._saved[group]
            why = done.stderr.strip().rpartition("\n")[2]
            log.error("the final weights could not be written to %s: %s", folder, why)
        elif done.stdout.strip():
            self._where[group] = done.stdout.strip()
            if not self._is_ending:
                log.warning("%s", self._where[group])

    def save_all(self) -> None:
        """Wait for the earlier writes, and begin to write each unsaved state. `close` waits."""
        self._wait()
        self._is_ending = True
        for group in self._files:
            self.save(group)

    def _wait(self) -> None:
        while self._writes:
            self._writes.pop().result()

    def forget(self, group: str) -> None:
        """Wait for all writes, and free the group's files."""
        self._wait()
        for descriptor in self._files.pop(group, ()):
            os.close(descriptor)

    def close(self) -> None:
        for group in list(self._files):
            self.forget(group)
        self._writer.shutdown()

    def _paths(self, group: str) -> list[str]:
        return [f"/proc/{os.getpid()}/fd/{descriptor}" for descriptor in self._files[group]]
