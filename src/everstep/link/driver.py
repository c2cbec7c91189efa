"""Runs one state machine of `core/` on an event loop.

The driver passes events and the time to the machine. The machine returns effects, which the driver
performs. The machine also has a next deadline, at which the driver's one timer calls `tick` (the
idea is aioquic's).
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any, Protocol

from everstep.core.messages import Effect


class Machine[EventT](Protocol):
    """The methods that a state machine of core/ needs, so that a Driver can run it."""

    def receive(self, event: EventT, now: float, /) -> list[Effect]: ...
    def tick(self, now: float, /) -> list[Effect]: ...
    def next_deadline(self) -> float | None: ...


class Driver[EventT]:
    """Calls one state machine, and hands the effects of every call to `perform`, in order.

    `perform` must not block, and must not call the driver.

    Pass a `lock` if other threads use the state machine. Then `receive` and `run` may be
    called from any thread, and `perform` runs under the lock. Without a lock, everything belongs
    to the loop's thread.

    Any exception is a bug. It propagates to the caller, or goes to `on_crash` if a tick raised it.
    """

    def __init__(
        self,
        machine: Machine[EventT],
        perform: Callable[[list[Effect]], None],
        *,
        lock: contextlib.AbstractContextManager[Any] | None = None,
        on_crash: Callable[[Exception], None] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._machine = machine
        self._perform = perform
        self._lock = lock if lock is not None else contextlib.nullcontext()
        self._on_crash = on_crash
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        # When the timer is to fire, or None if it is not set. Any thread may change this under the
        # lock. The loop's thread then sets `_timer` to match, in `_set_timer`.
        self._timer_deadline: float | None = None
        self._is_closed = False

    def attach(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the timer. Call this on the loop's thread. `receive` works before this call too."""
        with self._lock:
            self._loop = loop
            self._arm()

    def close(self) -> None:
        """Cancel the timer, and ignore all later events."""
        with self._lock:
            self._is_closed = True
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def receive(self, event: EventT) -> None:
        self.run(lambda now: self._machine.receive(event, now))

    def run(self, call: Callable[[float], list[Effect]]) -> None:
        """Pass the time to `call`, such as the machine's `start`, and perform its effects."""
        with self._lock:
            if self._is_closed:
                return
            self._perform(call(self._clock()))
            self._arm()

    def _arm(self) -> None:
        """Have the timer fire at the machine's next deadline. The caller holds the lock.

        A running timer is replaced only if the deadline has moved earlier. If the deadline has
        moved later, the timer fires too early, and `_tick` sets it again.
        """
        deadline = self._machine.next_deadline()
        if deadline is None or self._loop is None or self._is_closed:
            return
        if self._timer_deadline is not None and self._timer_deadline <= deadline:
            return
        self._timer_deadline = deadline
        # If the loop has ended, there are no more ticks to ask for.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._set_timer)

    def _set_timer(self) -> None:
        with self._lock:
            if self._loop is None or self._timer_deadline is None or self._is_closed:
                return
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(
                max(0.0, self._timer_deadline - self._clock()), self._on_timer
            )

    def _on_timer(self) -> None:
        try:
            self._tick()
        except Exception as error:
            # Without `on_crash` the loop only logs the error, and the machine stalls.
            if self._on_crash is None:
                raise
            self._on_crash(error)

    def _tick(self) -> None:
        with self._lock:
            timer_deadline = self._timer_deadline
            self._timer_deadline = None
            self._timer = None
            if self._is_closed or timer_deadline is None:
                return
            # An event loop may wake slightly early. The machine would then find nothing due, so we
            # pass it at least the time that the timer was set for.
            now = max(timer_deadline, self._clock())
            deadline = self._machine.next_deadline()
            if deadline is not None and now >= deadline:
                self._perform(self._machine.tick(now))
            self._arm()
