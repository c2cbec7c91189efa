"""Times how long the training thread waits for the other ranks, as at the last save.

The answer comes from the background thread, which may first have to finish an allocation or a
replication. With hundreds of GB on a node, that takes minutes and says nothing about the other
ranks. So the timeouts pause during such work.
"""

import contextlib
import time
from collections.abc import Callable, Iterator

# A timeout pauses at most for as long as the node's state would take at this rate, that of a network
# with 1 Gbit/s. The work may be stuck, since a rank is frozen.
SLOWEST_BYTES_PER_S = 100e6
# While a timeout is paused near its end, the training thread looks at this interval.
POLL_S = 1.0


class Patience:
    """The background thread calls `paused`, and the training thread does the rest."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        # The size of the state of this node's ranks, once it is known.
        self.node_bytes = 0
        # The length of all past pauses, and the start of the current one. They change together.
        self._pauses: tuple[float, float | None] = (0.0, None)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Return a context for work that grows with the state, and needs no training thread."""
        self._pauses = (self._paused_s(), self._now())
        try:
            yield
        finally:
            self._pauses = (self._paused_s(), None)

    def waits(self, timeout_s: float) -> Iterator[float]:
        """Yield for how many seconds to wait next, until the timeout is over."""
        deadline = self._now() + timeout_s
        paused_before_s = self._paused_s()
        remaining_s = timeout_s
        while remaining_s > 0:
            yield max(remaining_s, POLL_S)
            extra_s = min(self._paused_s() - paused_before_s, self.node_bytes / SLOWEST_BYTES_PER_S)
            remaining_s = deadline + extra_s - self._now()

    def _paused_s(self) -> float:
        past_s, since = self._pauses
        return past_s if since is None else past_s + self._now() - since
