"""Runs a save in the background, and gives it up when it stands still for too long.

A call to a storage may never return, and nothing can interrupt it. So the work runs on a daemon
thread, which is left behind in that case, and a second thread keeps the time. That one is no
daemon: a script that ends by an error still finishes the checkpoint that it has begun.
"""

import threading
import time
from collections.abc import Callable

from everstep.train.checkpoints.storage import GivenUp


class Progress:
    """When a save last got somewhere. Its own thread notes that, and learns so when to stop."""

    # What it is waiting for, in the words of the log.
    waits_for = "the storage"

    def __init__(self) -> None:
        self._noted_at = time.monotonic()
        self._is_given_up = threading.Event()

    @property
    def still_s(self) -> float:
        return time.monotonic() - self._noted_at

    def note(self) -> None:
        """Raise GivenUp if the save is over."""
        self._noted_at = time.monotonic()
        self.pause(0.0)

    def pause(self, seconds: float) -> None:
        """Wait without progress. Raise GivenUp if the save is over."""
        if self._is_given_up.wait(seconds):
            raise GivenUp

    def give_up(self) -> None:
        self._is_given_up.set()


class TimedWork:
    """Calls `work`, then `on_late` at most once, and `on_stuck` if the limit passes."""

    # The share of the limit after which work that stands still is late.
    _LATE_SHARE = 0.2

    def __init__(
        self,
        work: Callable[[], None],
        progress: Progress,
        limit_s: float,
        *,
        on_late: Callable[[], None],
        on_stuck: Callable[[], None],
    ) -> None:
        self._work = work
        self._progress = progress
        self._limit_s = limit_s
        self._on_late = on_late
        self._on_stuck = on_stuck
        self._has_ended = threading.Event()
        self.is_over = threading.Event()

    def start(self) -> None:
        worker = threading.Thread(target=self._run, name="everstep-checkpoint", daemon=True)
        clock = threading.Thread(target=self._keep_time, name="everstep-checkpoint-clock")
        clock.daemon = False
        try:
            worker.start()
        except RuntimeError:
            # Some versions of Python start no thread in `atexit`, where a Manager may end.
            self._run()
        else:
            clock.start()

    def cancel(self) -> None:
        """Give it up without a word."""
        self._progress.give_up()
        self._has_ended.set()

    def _run(self) -> None:
        try:
            self._work()
        finally:
            self._has_ended.set()
            self.is_over.set()

    def _keep_time(self) -> None:
        try:
            if self._stands_still(self._LATE_SHARE * self._limit_s):
                self._on_late()
            if self._stands_still(self._limit_s):
                self._progress.give_up()
                self._on_stuck()
        finally:
            self.is_over.set()

    def _stands_still(self, seconds: float) -> bool:
        """Wait until it has made no progress for so long (True), or has ended (False)."""
        while not self._has_ended.wait(max(0.0, seconds - self._progress.still_s)):
            if self._progress.still_s >= seconds:
                return True
        return False
