"""Decides when the result of an operation on GPUs counts (rule T5 in docs/internals/protocol.md).

A kernel that NCCL aborts stops waiting for data, but keeps signalling its neighbours. Their
kernels then end normally, with stale bytes in the result, and report no error. So the end of a
member's own kernel proves nothing.

An operation is *confirmed* once every member has said that its own kernel ended before it began any
abort. No kernel of that operation was aborted then, so the result is right on all members. In
return, a member may abort whenever it must, even if it cannot reach anybody.

A thread does this, and not the caller that waits for a result. The members' scripts may wait for
their results in different places, and one of them must not hold up the others.
"""

import collections
import itertools
import threading
import time
from collections.abc import Callable

from everstep.replica_groups.collectives.nccl_gpu import pause_after
from everstep.replica_groups.collectives.wires import Wires

# While nobody waits for a result, the script is computing, and each poll takes the GIL from it.
_IDLE_PAUSE_S = 0.01
_MEANWHILE_INTERVAL_S = 0.002


class Confirmations:
    """The operations of one communicator, numbered from 1, and how many of them are confirmed."""

    def __init__(self) -> None:
        # The members confirm over these TCP connections. Without them, an operation is confirmed as
        # soon as this member's own kernel has ended.
        self.wires: Wires | None = None
        self.confirmed = 0
        self._changed = threading.Condition()
        # Each of these functions says whether the kernel of one operation has ended.
        self._unconfirmed: collections.deque[Callable[[], bool]] = collections.deque()
        # When the current `wait` began, or None if nobody waits.
        self._awaited_since: float | None = None
        self._is_stopped = False

    def add(self, has_ended: Callable[[], bool]) -> int:
        """Note the next operation, and return its number."""
        with self._changed:
            self._unconfirmed.append(has_ended)
            self._changed.notify_all()
            return self.confirmed + len(self._unconfirmed)

    def stop(self) -> None:
        """Confirm no further kernel. This must be called before the communicator is aborted."""
        with self._changed:
            self._is_stopped = True
            self._unconfirmed.clear()
            self._changed.notify_all()

    def wait(self, number: int, timeout_s: float, meanwhile: Callable[[], object]) -> bool:
        """Wait until that operation is confirmed. Return False after `stop`, or at the timeout."""

        def is_decided() -> bool:
            return self.confirmed >= number or self._is_stopped

        began_at = time.monotonic()
        with self._changed:
            self._awaited_since = began_at
            self._changed.notify_all()
        try:
            while time.monotonic() < began_at + timeout_s:
                with self._changed:
                    if self._changed.wait_for(is_decided, _MEANWHILE_INTERVAL_S):
                        break
                meanwhile()
        finally:
            self._awaited_since = None
        return self.confirmed >= number

    def run(self) -> None:
        """Confirm operations until `stop`. Raise StepInterrupted if the wires fail."""
        while ended := self._await_kernels():
            if self.wires is not None:
                # A member takes part only when a kernel of its own has ended, so the minimum is at
                # least 1. The caller of `wait` has the timeout.
                (ended,), _ = self.wires.exchange("a confirmation", [ended], is_patient=True)
            with self._changed:
                if self._is_stopped:
                    return
                for _ in range(ended):
                    self._unconfirmed.popleft()
                self.confirmed += ended
                self._changed.notify_all()

    def _await_kernels(self) -> int:
        """Wait until unconfirmed kernels have ended, and return how many. Return 0 after `stop`."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._unconfirmed or self._is_stopped)
                kernels = tuple(self._unconfirmed)
            ended = sum(1 for _ in itertools.takewhile(lambda has_ended: has_ended(), kernels))
            with self._changed:
                # An abort comes after `stop`. So if there has been no `stop` by now, the kernels
                # that were seen above have ended by themselves.
                if self._is_stopped:
                    return 0
                if ended:
                    return ended
                self._changed.wait(self._pause_s())

    def _pause_s(self) -> float:
        awaited_since = self._awaited_since
        if awaited_since is None:
            return _IDLE_PAUSE_S
        return pause_after(time.monotonic() - awaited_since)
