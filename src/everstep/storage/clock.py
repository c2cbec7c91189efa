"""The time and the threads of the storage's code. A test passes a Clock that needs neither."""

import threading
import time
from collections.abc import Callable

from everstep.net.threads import start_daemon

# `Ticker.stop` waits this long for the last call, which is one request to a storage.
STOP_TIMEOUT_S = 5.0


class Ticker:
    """Calls `tick` regularly on a thread, and `end` when it is stopped."""

    def __init__(self, every_s: float, tick: Callable[[], None], end: Callable[[], None]) -> None:
        self._every_s = every_s
        self._tick = tick
        self._end = end
        self._is_stopped = False
        self._is_due = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, delay_s: float = 0.0) -> None:
        self._thread = start_daemon("everstep-heartbeat", self._run, delay_s)

    def hurry(self) -> None:
        """Have the next call come at once."""
        self._is_due.set()

    def stop(self, *, waits: bool = True) -> None:
        self._is_stopped = True
        self._is_due.set()
        if waits and self._thread is not None:
            self._thread.join(STOP_TIMEOUT_S)

    def _run(self, pause_s: float) -> None:
        while True:
            self._is_due.wait(pause_s)
            self._is_due.clear()
            if self._is_stopped:
                break
            self._tick()
            pause_s = self._every_s
        self._end()


class Clock:
    """The monotonic clock, with real threads."""

    def now(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def start_thread(self, name: str, function: Callable[[], None]) -> None:
        start_daemon(name, function)

    def ticker(self, every_s: float, tick: Callable[[], None], end: Callable[[], None]) -> Ticker:
        return Ticker(every_s, tick, end)


REAL_CLOCK = Clock()
