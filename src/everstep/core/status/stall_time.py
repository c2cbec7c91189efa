"""Lists the stalls that a job has overcome by itself, and adds up the time that they have cost.

The workers count a step as training however long it takes, since each sees only its own part. The
lighthouse sees whether any of them is validating or in a section, which is no loss. A stall that
ends in a failure is a part of that failure's cost.
"""

import collections
from typing import NamedTuple

from everstep.core.ledger import JobTime
from everstep.core.messages import Activity, Heartbeat
from everstep.core.node_reports import Stall

# A job is stalled if the time since its last step exceeds both STALLED_S and STALLED_FACTOR times
# the usual duration of a step.
STALLED_S = 10.0
STALLED_FACTOR = 10.0
LISTED_MAX = 30
PLACE_CHARS_MAX = 1000


class _Stall(NamedTuple):
    ended_at: float
    lost_s: float
    # This says where the script was, or is "".
    where: str


def stall_limit_s(usual_steps_per_s: float | None) -> float:
    """Return the time without a step after which a job is stalled."""
    return max(STALLED_S, STALLED_FACTOR / usual_steps_per_s if usual_steps_per_s else 0.0)


class StallTime:
    """The stalls of one history. Times are on the monotonic clock."""

    def __init__(self) -> None:
        # The workers' `training_s` includes this much time of stalls.
        self.past_s = 0.0
        self.listed: collections.deque[_Stall] = collections.deque(maxlen=LISTED_MAX)
        # When a worker last had a reason to make no step.
        self._busy_at = 0.0
        # Where a worker has lingered since the last step.
        self._where = ""
        # A stall that is over, but that the members' totals do not include yet, and those totals.
        self._ended: tuple[_Stall, JobTime] | None = None

    def record_heartbeat(self, beat: Heartbeat, now: float) -> None:
        if beat.section or beat.activity not in (Activity.COMPUTING, Activity.WAITING):
            self._busy_at = now
        elif beat.place and beat.activity is Activity.COMPUTING:
            self._where = f"a group was at {beat.place[:PLACE_CHARS_MAX]}"

    def current_s(self, stepped_at: float, usual_steps_per_s: float | None, now: float) -> float:
        """Return what the present stall has cost so far, or 0 if there is none."""
        idle_s = now - max(stepped_at, self._busy_at)
        if not usual_steps_per_s or idle_s <= stall_limit_s(usual_steps_per_s):
            return 0.0
        return idle_s - 1 / usual_steps_per_s

    def note_step(self, lost_s: float, totals: JobTime, now: float) -> None:
        """Note a step that has ended a stall of `lost_s`, or none. `totals` are from before it."""
        if lost_s:
            self._ended = (_Stall(now, lost_s, self._where), totals)
        self._where = ""

    def note_totals(self, totals: JobTime) -> None:
        if self._ended is None:
            return
        stall, before = self._ended
        if totals.wall_s >= before.wall_s + stall.lost_s / 2:
            self._ended = None
            # If the stall has ended in a failure, the members have counted it as lost themselves.
            as_training_s = max(0.0, totals.training_s - before.training_s)
            self.past_s += min(stall.lost_s, as_training_s)
            if as_training_s >= stall.lost_s / 2:
                self.listed.append(stall)

    def add(self, lost_s: float, where: str, now: float) -> None:
        """Add a stall that the agents of a job without replica groups have seen, and that ends now."""
        self.past_s += lost_s
        self.listed.append(_Stall(now, lost_s, where[:PLACE_CHARS_MAX]))

    def status(self, now: float) -> dict[str, object]:
        """Return the lost time and the latest stalls, the newest first, as plain JSON values."""
        listed = [
            {"began_s_ago": now - it.ended_at + it.lost_s, "lost_s": it.lost_s, "where": it.where}
            for it in reversed(self.listed)
        ]
        return {"past_s": self.past_s, "listed": listed}


class HangTimer:
    """Times the hangs that the agents of a job without replica groups report between two steps."""

    def __init__(self) -> None:
        # When the last step was reported, or a node was last busy.
        self._active_at = 0.0
        # Where the ranks have hung since then or "", and the node unless it only waits for others.
        self._where = ""
        self._culprit: str | None = None

    def note_stall(self, node: str, stall: Stall, stalls: StallTime, now: float) -> None:
        if stall.is_busy:
            # The hang is over if its own node moves again. Otherwise the ranks have only waited
            # for a node that is busy, as in a validation.
            self.note_activity(stalls if node == self._culprit else None, 0.0, now)
        elif not stall.has_no_limit and (stall.line or not self._where):
            self._where = stall.where
            self._culprit = node if stall.line else None

    def note_activity(self, stalls: StallTime | None, step_s: float, now: float) -> None:
        """End any hang, and add it to `stalls` if given. `step_s` of the pause was training."""
        lost_s = now - self._active_at - step_s
        if stalls is not None and self._where and lost_s >= STALLED_S / 2:
            stalls.add(lost_s, self._where, now)
        self._active_at = now
        self._where = ""
        self._culprit = None
