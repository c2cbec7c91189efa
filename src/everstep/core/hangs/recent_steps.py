"""Tells whether a rank was stalled when it failed, so that the failure may have been a timeout.

The agent asks this so that a node is not blamed for a rank that only waited for another.

A collective's timeout may be shorter than the limit at which stalls.py reports a stall. So the
limit here is much lower. A mistake only means that a failure counts against no node.
"""

import collections
import statistics
from typing import NamedTuple

# When NCCL aborts a collective, the call returns. The rank may then make this many more steps.
STEPS_AFTER_ABORT_MAX = 2
# A pause is a stall if it is longer than PAUSE_MIN_S, and than this factor times the usual pause.
PAUSE_FACTOR = 2.0
PAUSE_MIN_S = 3.0
PAUSES_KEPT = 16


class _Pause(NamedTuple):
    after_step: int
    seconds: float


class RecentSteps:
    """The latest pauses between one rank's steps. Times are on the monotonic clock."""

    def __init__(self, launched_at: float) -> None:
        self.steps = 0
        self._stepped_at = launched_at
        self._pauses: collections.deque[_Pause] = collections.deque(maxlen=PAUSES_KEPT)

    def note(self, steps: int, now: float) -> None:
        if steps != self.steps:
            self._pauses.append(_Pause(self.steps, now - self._stepped_at))
            self.steps = steps
            self._stepped_at = now

    def was_stalled(self, at: float) -> bool:
        """Return whether the rank was in a stall at this time, or had only just left one."""
        first_suspect = self.steps - STEPS_AFTER_ABORT_MAX
        pauses = [*self._pauses, _Pause(self.steps, at - self._stepped_at)]
        earlier = [it.seconds for it in pauses if 0 < it.after_step < first_suspect]
        longest_s = max(it.seconds for it in pauses if it.after_step >= first_suspect)
        return longest_s > max(PAUSE_MIN_S, PAUSE_FACTOR * statistics.median_low(earlier or [0.0]))
