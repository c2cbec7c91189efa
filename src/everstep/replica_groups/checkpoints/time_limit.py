"""Runs a save in the background, and abandons it when it makes no progress for too long.

A call to a storage may never return, and nothing can interrupt it. So the work runs on a daemon
thread, which is abandoned if it hangs. A second thread, the *watchdog*, enforces the timeout.

The watchdog is not a daemon, and runs until the work ends or is abandoned. Python waits for it
before it exits. So a script that ends by an error still finishes the checkpoint that it has begun.
"""

import threading
import time
from collections.abc import Callable

from everstep.storage.file_system import SaveAbandoned


class Progress:
    """Tracks when a save last made progress. The saving thread calls `record` each time."""

    # What the save is waiting for, as text for log messages.
    waiting_for = "the storage"

    def __init__(self) -> None:
        self._recorded_at = time.monotonic()
        self._is_abandoned = threading.Event()

    @property
    def stalled_s(self) -> float:
        return time.monotonic() - self._recorded_at

    def record(self) -> None:
        """Record progress. Raise SaveAbandoned if the save was abandoned."""
        self._recorded_at = time.monotonic()
        self.pause(0.0)

    def pause(self, seconds: float) -> None:
        """Sleep, which does not count as progress. Raise SaveAbandoned after `abandon`."""
        if self._is_abandoned.wait(seconds):
            raise SaveAbandoned

    def abandon(self) -> None:
        self._is_abandoned.set()


class TimedWork:
    """Runs `work` on a thread, and calls `on_timeout` if it makes no progress for `timeout_s`.

    `on_late` is an early warning, and is called at most once.
    """

    # `on_late` is called after this fraction of the timeout without progress.
    _LATE_FRACTION = 0.2

    def __init__(
        self,
        work: Callable[[], None],
        progress: Progress,
        timeout_s: float,
        *,
        on_late: Callable[[], None],
        on_timeout: Callable[[], None],
    ) -> None:
        self._work = work
        self._progress = progress
        self._timeout_s = timeout_s
        self._on_late = on_late
        self._on_timeout = on_timeout
        # This is set when the work ends or is cancelled.
        self._stop_watchdog = threading.Event()
        # This is set when there is nothing to wait for: the work has ended, or was abandoned. The
        # watchdog sets it, so that a timeout has been reported by then.
        self.is_over = threading.Event()

    def start(self) -> None:
        worker = threading.Thread(target=self._run, name="everstep-checkpoint", daemon=True)
        watchdog = threading.Thread(target=self._run_watchdog, name="everstep-checkpoint-clock")
        watchdog.daemon = False
        worker.start()
        watchdog.start()

    def cancel(self) -> None:
        """Abandon the work, without calling `on_late` or `on_timeout`."""
        self._progress.abandon()
        self._stop_watchdog.set()

    def _run(self) -> None:
        try:
            self._work()
        finally:
            self._stop_watchdog.set()

    def _run_watchdog(self) -> None:
        try:
            if self._wait_for_stall(self._LATE_FRACTION * self._timeout_s):
                self._on_late()
            if self._wait_for_stall(self._timeout_s):
                self._progress.abandon()
                self._on_timeout()
        finally:
            self.is_over.set()

    def _wait_for_stall(self, seconds: float) -> bool:
        """Wait until the work has made no progress for `seconds` (True), or has ended (False)."""
        while not self._stop_watchdog.wait(max(0.0, seconds - self._progress.stalled_s)):
            if self._progress.stalled_s >= seconds:
                return True
        return False


def call_with_timeout(call: Callable[[], None], timeout_s: float) -> None:
    """Call on another thread, and return when the call has ended, or after `timeout_s`."""
    work = TimedWork(call, Progress(), timeout_s, on_late=lambda: None, on_timeout=lambda: None)
    work.start()
    work.is_over.wait()
