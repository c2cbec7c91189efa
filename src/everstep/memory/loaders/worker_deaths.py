"""Finds out which batch a DataLoader's worker was loading when it died.

A dead worker also loses the batches that it has finished, so the one that the loader waits for may
be innocent. Each worker therefore counts its finished batches in shared memory.
"""

import multiprocessing
import os
import time

from everstep.core.error_kinds import is_from_loaders_worker
from everstep.monitor.processes import EXITED_STATES, process
from everstep.torch_private.loader_errors import QuietWorkerDeaths

# A worker that has caused an error of its loader is dead within this time.
DEATH_S = 2.0
POLL_S = 0.02

_quiet_deaths = QuietWorkerDeaths()


class WorkerCounts:
    """The process id of each worker, and the number of batches that it has finished in this pass."""

    def __init__(self, workers: int) -> None:
        self._pids = multiprocessing.RawArray("q", workers)
        self._finished = multiprocessing.RawArray("q", workers)

    def note_start(self, worker: int) -> None:
        self._pids[worker] = os.getpid()

    def note_batch(self, worker: int) -> None:
        self._finished[worker] += 1

    def begin_pass(self) -> None:
        self._finished[:] = [0] * len(self._finished)

    def note_workers_started(self) -> None:
        """Have the loader report a death. torch would raise in whatever step the script has reached."""
        _quiet_deaths.install()

    def fatal_turn(self, error: Exception) -> int | None:
        """Return how many loads of the pass came before the one in which a worker died, if any did."""
        if is_from_loaders_worker(str(error)):
            return None
        # A worker that is still dying shows only as a broken connection.
        deadline = time.monotonic() + DEATH_S
        while not (dead := self._dead_workers()) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        # torch gives load i to worker i % num_workers.
        return min((self._finished[it] * len(self._pids) + it for it in dead), default=None)

    def _dead_workers(self) -> list[int]:
        return [worker for worker, pid in enumerate(self._pids) if pid and _is_dead(pid)]


def _is_dead(pid: int) -> bool:
    return process(pid).state in EXITED_STATES
