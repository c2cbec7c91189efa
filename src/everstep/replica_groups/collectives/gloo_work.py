"""Waits for the operations of a Gloo group (gloo.py), and copes with those that are stuck.

When a connection ends, Gloo wakes whoever waits to send or to receive on it, except in two
cases (seen in pair.cc of torch 2.13):

- a send whose bytes Gloo has queued, because the socket was full or had just been reset;
- a receive whose data has partly arrived.

Such an operation is stuck, and is abandoned soon after its group is aborted. Its group cannot be
freed meanwhile, and is *parked* instead.
"""

import contextlib
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Protocol

from everstep.replica_groups.collectives.process_group import nothing
from everstep.torch_private import backends
from everstep.torch_private.backends import TorchGloo, TorchWork

# The interval at which a wait in C++ returns to Python. Only in Python can a signal handler run, or
# a stuck operation be noticed.
WAIT_SLICE = timedelta(milliseconds=20)


class _Group(Protocol):
    """What an operation needs of its group. See GlooGroup and its base class, QuorumGroup."""

    def check_connections(self) -> None: ...

    def is_abandoned(self) -> bool: ...

    def failure(self) -> BaseException: ...

    def record_error(self, error: str) -> None: ...

    def exception_for(self, error: str) -> BaseException: ...

    def forget(self, work: GlooWork) -> None: ...


class GlooWork:
    """An operation of a GlooGroup. It can be abandoned if Gloo has lost track of it."""

    __slots__ = ("_group", "_make_error", "_work")

    def __init__(self, group: _Group, work: TorchWork) -> None:
        self._group = group
        # This becomes None once the operation is known to have ended.
        self._work: TorchWork | None = work
        # If the operation has failed, this makes the exception for `wait`. The exception itself is
        # not stored. Its traceback would keep this object and the whole training step (the loss and
        # its graph) alive, until the garbage collector finds the cycle.
        self._make_error: Callable[[], BaseException] | None = None

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        """Block until the operation ends, and call `meanwhile` after each WAIT_SLICE.

        Raise if the operation has failed, or if it is stuck and its group has abandoned it.
        """
        work = self._work
        if work is not None:
            while not self._wait_for_end(work, WAIT_SLICE):
                if self._group.is_abandoned():
                    raise self._group.failure()
                meanwhile()
        if self._make_error is not None:
            raise self._make_error()

    def is_completed(self) -> bool:
        work = self._work
        return work is None or work.is_completed()

    def running_work(self) -> TorchWork | None:
        """Return torch's Work if the operation is still running, and otherwise None."""
        return None if self.is_completed() else self._work

    def wait_until(self, deadline: float) -> bool:
        """Wait without raising. Return False if the operation has not ended by `deadline`."""
        work = self._work
        while work is not None and not self._wait_for_end(work, WAIT_SLICE):
            if time.monotonic() >= deadline:
                return False
        return True

    def _wait_for_end(self, work: TorchWork, timeout: timedelta) -> bool:
        """Wait up to `timeout`, and return whether the operation has ended, even with an error.

        After False, Gloo's thread may still write to the tensor, and the outcome is not yet known.
        """
        # torch's `wait` raises both when the operation has failed and when `timeout` has passed.
        if _error_of(work, timeout) is not None:
            if not work.is_completed():
                self._group.check_connections()
                return False
            # The operation has ended. But it may have succeeded just after our wait timed out. A
            # second wait returns at once, and raises only if the operation itself has failed.
            error = _error_of(work, WAIT_SLICE)
            if error is not None:
                # Record the error in the group now, since `wait` may never be called again.
                self._group.record_error(error)
                self._make_error = partial(self._group.exception_for, error)
        # torch's Work holds on to the tensor, and to the group's sockets.
        self._work = None
        self._group.forget(self)
        return True


def _error_of(work: TorchWork, timeout: timedelta) -> str | None:
    """Wait for the operation, and return the text of the error, or None if there is none.

    The exception itself would keep its frames, and with them the Work, until garbage collection.
    """
    try:
        work.wait(timeout)
    except RuntimeError as error:
        return str(error)
    return None


# The groups that were taken down with stuck operations, each with those operations.
_parked: list[tuple[TorchGloo, list[TorchWork]]] = []


def park(gloo: TorchGloo, stuck: list[TorchWork]) -> None:
    """Keep torch's group alive until `free_parked` finds that its stuck operations have ended.

    Freeing the group joins its threads, and would block until the operations time out. The group is
    also leaked, so that not even the interpreter's exit frees it.
    """
    backends.leak_group(gloo)
    _parked.append((gloo, stuck))


def free_parked() -> None:
    """Free each parked group whose stuck operations have all ended by now."""
    for parked in tuple(_parked):
        gloo, works = parked
        if all(work.is_completed() for work in works):
            with contextlib.suppress(ValueError):  # another thread was faster
                _parked.remove(parked)
                backends.undo_leak(gloo)
