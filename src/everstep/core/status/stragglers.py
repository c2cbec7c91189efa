"""Finds stragglers, the groups that hold the others up, from the members' heartbeats.

They are only reported: no group is evicted for what is measured here.
"""

import bisect
import itertools
import statistics

import msgspec

from everstep.core.events import EventKind, of_member
from everstep.core.messages import MODEL, Effect, Heartbeat
from everstep.core.types import MemberId, Quorum

# A member's computing time is averaged over a window of at least this length and this many steps.
WINDOW_S = 60.0
# A new quorum resets the windows, and a large job has one every hour. So a few steps must do.
WINDOW_STEPS_MIN = 3
# A group is a straggler if the others wait for it for at least this fraction of a step's time.
STRAGGLER_SHARE = 0.1
# The sections of a straggler are compared with those of at most this many others.
PEERS_MAX = 100


class _Window(msgspec.Struct):
    """One member's current measuring window, and the result of its last complete window."""

    # When the current window began, and the totals in the member's heartbeat at that time.
    began_at: float
    steps: int
    computed_ms: dict[str, int]
    slowest_rank: int | None
    # The member's milliseconds of computing per step in the last complete window, by section.
    section_ms: dict[str, float] = {}
    # The sum over all sections, or None until the first window is complete.
    per_step_ms: float | None = None
    # The whole duration of a step in that window. `per_step_ms` is only the computing in it.
    step_ms: float = 0.0
    why_slow: str = ""
    # The member's steps in its latest heartbeat.
    latest_steps: int = 0
    # The window began at the end of a step. Otherwise it would count a part of a step as a whole.
    is_aligned: bool = False


class Stragglers:
    """Finds groups that compute for longer than the others, which wait for them in every step.

    A heartbeat has a member's committed steps, and its total computing time in each section. Time
    spent waiting for others is not included. Two heartbeats that are WINDOW_S apart thus give the
    member's computing time per step, which is compared with the median of the others. A heartbeat
    costs O(1). Once every WINDOW_S, each member's time is also inserted into a sorted list.
    """

    def __init__(self) -> None:
        self._windows: dict[MemberId, _Window] = {}
        # This list has every `per_step_ms` that is known, in rising order.
        self._sorted_ms: list[float] = []
        self._quorum: Quorum | None = None

    def record_heartbeat(
        self, member: MemberId, beat: Heartbeat, quorum: Quorum | None, now: float
    ) -> list[Effect]:
        """Note a member's heartbeat, and return an event if it has just become a straggler."""
        # A new quorum resets all windows, so that the cost of the change makes no group look slow.
        if quorum is not self._quorum:
            self._windows = {}
            self._sorted_ms = []
            self._quorum = quorum
        window = self._windows.get(member)
        if window is not None and beat.steps == window.latest_steps:
            return []
        if window is None or not window.is_aligned:
            self._windows[member] = _Window(
                now,
                beat.steps,
                beat.computed_ms,
                beat.slowest_rank,
                latest_steps=beat.steps,
                is_aligned=window is not None,
            )
            return []
        window.latest_steps = beat.steps
        steps = beat.steps - window.steps
        if now < window.began_at + WINDOW_S or steps < WINDOW_STEPS_MIN:
            return []
        had_comparison = len(self._sorted_ms) > 1
        window.step_ms = (now - window.began_at) * 1e3 / steps
        if window.per_step_ms is not None:
            del self._sorted_ms[bisect.bisect_left(self._sorted_ms, window.per_step_ms)]
        window.section_ms = {
            name: (ms - window.computed_ms.get(name, 0)) / steps
            for name, ms in beat.computed_ms.items()
        }
        window.per_step_ms = sum(window.section_ms.values())
        bisect.insort(self._sorted_ms, window.per_step_ms)
        window.began_at = now
        window.steps = beat.steps
        window.computed_ms = beat.computed_ms
        window.slowest_rank = beat.slowest_rank
        # The first member to complete a window had nobody to be compared with.
        checked = {member: window} if had_comparison else self._windows
        return [event for each in checked.items() for event in self._check(*each)]

    def _check(self, member: MemberId, window: _Window) -> list[Effect]:
        was_slow = bool(window.why_slow)
        window.why_slow = self._why_slow(window)
        if was_slow or not window.why_slow:
            return []
        return [of_member(EventKind.GROUP_SLOW, member, evidence=window.why_slow)]

    def _why_slow(self, window: _Window) -> str:
        """Return why this member is slow, or "" if it is not or too little is known."""
        if window.per_step_ms is None or len(self._sorted_ms) < 2:
            return ""
        usual_ms = self._median_of_others(window.per_step_ms)
        if window.per_step_ms - usual_ms < STRAGGLER_SHARE * window.step_ms:
            return ""
        # The member is slow. Find the section in which it exceeds the others' median the most.
        peers = [
            peer.section_ms
            for peer in itertools.islice(self._windows.values(), PEERS_MAX)
            if peer is not window
        ]
        excess_ms = {}
        for section, ms in window.section_ms.items():
            of_peers = [peer.get(section, 0.0) for peer in peers] or [0.0]
            excess_ms[section] = ms - statistics.median(of_peers)
        where = max(excess_ms, key=excess_ms.__getitem__)
        # MODEL is the section of the forward and backward pass. `slowest_rank` is the group's rank
        # that spends the most time outside of MODEL, for example on loading data. So name that rank
        # only if the excess is outside of MODEL too.
        if window.slowest_rank is not None and where != MODEL:
            where += f" on its rank {window.slowest_rank}"
        return (
            f"it computes for {window.per_step_ms:.0f} ms per step, while the others take "
            f"{usual_ms:.0f} ms and wait for it; the difference is in {where}"
        )

    def _median_of_others(self, own_ms: float) -> float:
        """Return the median of `_sorted_ms` without the member's own entry, `own_ms`."""
        # This is the median's index in the list without that entry.
        middle = (len(self._sorted_ms) - 1) // 2
        if bisect.bisect_left(self._sorted_ms, own_ms) <= middle:
            # The own entry lies at or before that index, and so shifts the median by one place.
            middle += 1
        return self._sorted_ms[middle]

    def status(self) -> dict[str, str]:
        """Return the current stragglers, each with the reason."""
        return {
            member.replica_id: window.why_slow
            for member, window in self._windows.items()
            if window.why_slow
        }
