"""Lets the emergency save thread pause the training thread while it reads the training state.

The training thread is *parked* while it waits for other members, and touches no state. The
emergency save thread may *hold* it. A thread that is held does not leave the place where it is
parked. If it is not parked yet, it stops at the next such place, or where it calls `stop_if_held`.
"""

import contextlib
import threading
import time
from collections.abc import Iterator

from everstep.replica_groups.engine.member.timekeeper import Timekeeper

# A long wait is cut into slices, so that Python runs signal handlers in between.
_WAIT_SLICE_S = 0.5
_POLL_S = 0.01


class Parking:
    """`with parking:` parks the training thread for the block.

    A step parks several times, so this takes no lock. Each thread sets its own flag first, and then
    reads the other's. So at least one of them sees what the other has done.
    """

    def __init__(self, timekeeper: Timekeeper) -> None:
        self._timekeeper = timekeeper
        self._is_parked = False
        self.is_held = False
        self._released = threading.Event()

    # ---- the training thread

    def park(self) -> None:
        self._is_parked = True

    def unpark(self, *_: object) -> None:
        """Resume, once this thread is not held. Call it without the machine's lock."""
        self._is_parked = False
        if self.is_held:
            self.stop_if_held()

    __enter__ = park
    __exit__ = unpark

    def stop_if_held(self) -> None:
        """Wait here while this thread is held. Call it without the machine's lock."""
        # The emergency save thread may hold this one again just as it leaves, hence the outer loop.
        while self.is_held:
            self._is_parked = True
            try:
                with self._timekeeper.waiting():
                    while self.is_held:
                        self._released.wait(_WAIT_SLICE_S)
            finally:
                self._is_parked = False

    # ---- the emergency save thread

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """Hold the training thread during the block."""
        self._released.clear()
        self.is_held = True
        try:
            yield
        finally:
            self.is_held = False
            self._released.set()

    def wait_until_parked(self, timeout_s: float) -> bool:
        """Return whether the thread parks in time. It then stays paused as long as it is held."""
        deadline = time.monotonic() + timeout_s
        while not self._is_parked:
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True
