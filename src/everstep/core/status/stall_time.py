"""Adds up the time that a job with replica groups has lost to stalls.

The members count a step as training however long it takes, since each sees only its own part. The
lighthouse sees whether any of them is validating or in a section, which is no loss.
"""

from typing import NamedTuple

from everstep.core.ledger import JobTime
from everstep.core.messages import Activity, Heartbeat

# A job is stalled if the time since its last step exceeds both STALLED_S and STALLED_FACTOR times
# the usual duration of a step.
STALLED_S = 10.0
STALLED_FACTOR = 10.0


class _Ended(NamedTuple):
    """A stall that is over, but that the members' totals do not include yet."""

    lost_s: float
    totals_before: JobTime


def stall_limit_s(usual_steps_per_s: float | None) -> float:
    """Return the time without a step after which a job is stalled."""
    return max(STALLED_S, STALLED_FACTOR / usual_steps_per_s if usual_steps_per_s else 0.0)


class StallTime:
    """The stalls of one history. Times are on the monotonic clock."""

    def __init__(self) -> None:
        # The members' `training_s` includes this much time of stalls.
        self.past_s = 0.0
        # When a member last had a reason to make no step.
        self._busy_at = 0.0
        self._ended: _Ended | None = None

    def record_heartbeat(self, beat: Heartbeat, now: float) -> None:
        if beat.section or beat.activity not in (Activity.COMPUTING, Activity.WAITING):
            self._busy_at = now

    def current_s(self, stepped_at: float, usual_steps_per_s: float | None, now: float) -> float:
        """Return what the present stall has cost so far, or 0 if there is none."""
        idle_s = now - max(stepped_at, self._busy_at)
        if not usual_steps_per_s or idle_s <= stall_limit_s(usual_steps_per_s):
            return 0.0
        return idle_s - 1 / usual_steps_per_s

    def note_end(self, lost_s: float, totals: JobTime) -> None:
        """Note that a step has ended a stall. `totals` are the members' from before it."""
        self._ended = _Ended(lost_s, totals)

    def note_totals(self, totals: JobTime) -> None:
        ended = self._ended
        if ended is not None and totals.wall_s >= ended.totals_before.wall_s + ended.lost_s / 2:
            self._ended = None
            # If the stall has ended in a failure, the members have counted it as lost themselves.
            as_training_s = max(0.0, totals.training_s - ended.totals_before.training_s)
            self.past_s += min(ended.lost_s, as_training_s)
