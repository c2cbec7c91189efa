"""Finds a stuck member: it is connected, but its training thread stands still while all others wait for it.

Heartbeats say what a member's training thread is doing, and for how long. The limit is ten times the longest time that
any member computed lately between two collectives. It counts from the moment when the last of the others began to wait.
A member with few steps (imports, compilation, first batches) gets a long fixed limit, and so does one that evaluates,
from each forward pass in eval mode on. A member with an open section is never judged, and neither is a majority.

When a newcomer compiles for long, groups that have trained for a while go on without it. It joins again when it is
done.

The limit's idea is from adaptive accrual detectors and NVIDIA's resiliency extension (learned section timeouts).
Judging by whether others wait is our own: a job whose members all compute for an hour is healthy.
"""

from collections.abc import Callable

import msgspec

from everstep.core.messages import OF_THE_SCRIPT, Activity, Cause, Heartbeat
from everstep.core.types import MemberId, Quorum

FACTOR = 10.0
STEPS_ENOUGH = 10  # of one process, before its limit is the learned one
LAGGARDS_MAX = 16  # with more members still computing nobody is being waited for
NEWCOMER_S = 1.0  # that others wait at least for the first steps of one that has joined them
NEWCOMER_FACTOR = 3.0  # times the longest that they compute themselves


class Stuck(msgspec.Struct, frozen=True):
    member: MemberId
    detail: str
    cause: Cause = Cause.STUCK


class _Row(msgspec.Struct):
    beat: Heartbeat
    since: float  # on the lighthouse's clock: when its training thread last moved on
    asked_at: float = -1.0


class ProgressJudge:
    """Gets every heartbeat of the quorum's members. O(1) per heartbeat, O(LAGGARDS_MAX) per judgement.

    `timeout_s` replaces the learned limit; `initial_s` is the limit during a process's first steps.
    """

    def __init__(
        self, *, timeout_s: float | None = None, floor_s: float = 10.0, initial_s: float = 300.0
    ) -> None:
        self._timeout_s, self._floor_s, self._initial_s = timeout_s, floor_s, initial_s
        self._laggards: dict[MemberId, _Row] = {}
        self._waiting: dict[MemberId, None] = {}
        self._quorum: Quorum | None = None
        self._waited_since = 0.0  # when the last one to begin to wait did so
        self._longest: dict[MemberId, float] = {}
        self._longest_s = 0.0
        self._recovery_s: dict[MemberId, float] = {}
        self._went_on_without: dict[str, int] = {}  # newcomers, and how often

    def beat(self, member: MemberId, beat: Heartbeat, now: float) -> None:
        if beat.recovery is not None:
            self._recovery_s[member] = beat.recovery.seconds
        if beat.activity is Activity.WAITING:
            self._laggards.pop(member, None)
            self._waiting[member] = None
            self._waited_since = max(self._waited_since, now - beat.activity_s)
        else:
            self._waiting.pop(member, None)
            since = now - beat.activity_s
            row = self._laggards.get(member)
            if (
                row is None
                or abs(row.since - since) > 0.05
                or beat.activity is not row.beat.activity
            ):
                self._laggards[member] = _Row(beat, since)
            else:
                row.beat = beat
        if beat.steps >= STEPS_ENOUGH:
            self._went_on_without.pop(member.replica_id, None)
            self._learn(member, beat.longest_s)

    def forget(self, member: MemberId) -> None:
        self._laggards.pop(member, None)
        self._waiting.pop(member, None)
        self._recovery_s.pop(member, None)
        if self._longest.pop(member, None) == self._longest_s:
            self._longest_s = max(self._longest.values(), default=0.0)

    def keep_only(self, quorum: Quorum | None) -> None:
        """Forget members that are not in this quorum. Cheap while the quorum stays the same."""
        if quorum is self._quorum:
            return
        self._quorum = quorum
        for rows in (self._longest, self._laggards, self._waiting):
            for member in [m for m in rows if quorum is None or not quorum.is_member(m)]:
                del rows[member]
        self._longest_s = max(self._longest.values(), default=0.0)

    def next_deadline(self) -> float | None:
        """When to ask the slow members for a heartbeat; None while nobody is being waited for."""
        if not self._are_few():
            return None
        deadlines = []
        for row in self._laggards.values():
            if not is_of_the_script(row.beat):
                return None
            if row.asked_at < 0:
                deadlines.append(max(row.since, self._waited_since) + self.limit_of(row.beat))
        return max(deadlines, default=None)

    def ask(self, now: float) -> list[MemberId]:
        """Members that seem to have passed their limit. The heartbeat that they answer with is judged."""
        deadline = self.next_deadline()
        if deadline is None or now < deadline:
            return []
        for row in self._laggards.values():
            row.asked_at = now
        return list(self._laggards)

    def verdict(self, member: MemberId, now: float) -> Stuck | None:
        """Judge `member` after its heartbeat. It is stuck if every other member waits, or has passed its own limit."""
        row = self._laggards.get(member)
        if (
            row is None
            or row.asked_at < 0
            or not self._are_few()
            or now < self._waited_since + self.limit_of(row.beat)
        ):
            return None
        if any(not self._is_over(other) for other in self._laggards.values()):
            return None
        limit = self.limit_of(row.beat)
        return Stuck(
            member,
            f"no progress for {row.beat.activity_s:.1f} s (limit {limit:.1f} s) while others wait",
        )

    def judge_newcomer(
        self, member: MemberId, now: float, can_go_on: Callable[[], bool]
    ) -> Stuck | None:
        """Judge after `member`'s heartbeat whether the others have waited too long for its first steps.

        Going on without it costs them another transfer of their state, so they wait at least as long as the last one
        took. The limit doubles each time, since some newcomers never get faster. `can_go_on`: the others are enough to
        commit.
        """
        row, laggards = self._laggards.get(member), self._laggards
        if (
            row is None
            or not self._longest
            or len(laggards) > LAGGARDS_MAX
            or not all(map(_begins, laggards.values()))
        ):
            return None
        limit = max(
            NEWCOMER_S, NEWCOMER_FACTOR * self._longest_s, self._recovery_s.get(member, 0.0)
        )
        name, times = member.replica_id, self._went_on_without.get(member.replica_id, 0)
        limit *= 2**times
        waited_s = now - max(row.since, self._waited_since)
        if waited_s < limit or not can_go_on():
            return None
        self._went_on_without[name] = times + 1
        detail = f"the others have waited {waited_s:.1f} s for its first steps, and go on until it is done"
        return Stuck(member, detail, Cause.WARMING_UP)

    def _are_few(self) -> bool:
        """A majority is never stuck: what most members do for long, they do on purpose."""
        return 0 < len(self._laggards) <= min(LAGGARDS_MAX, len(self._waiting))

    def limit_of(self, beat: Heartbeat) -> float:
        usual = self._timeout_s or max(self._floor_s, FACTOR * self._longest_s)
        is_usual = beat.steps >= STEPS_ENOUGH and beat.activity is not Activity.EVALUATING
        return usual if is_usual else max(self._initial_s, usual)

    def _is_over(self, row: _Row) -> bool:
        return is_of_the_script(row.beat) and row.beat.activity_s >= self.limit_of(row.beat)

    def _learn(self, member: MemberId, longest_s: float) -> None:
        before = self._longest.get(member, 0.0)
        self._longest[member] = longest_s
        if longest_s >= self._longest_s:
            self._longest_s = longest_s
        elif before == self._longest_s:
            self._longest_s = max(self._longest.values())


def _begins(row: _Row) -> bool:
    """A newcomer in its first steps. If it evaluates, the others wait on purpose."""
    return (
        row.beat.steps < STEPS_ENOUGH
        and row.beat.activity is Activity.COMPUTING
        and not row.beat.section
    )


def is_of_the_script(beat: Heartbeat) -> bool:
    """The member's script runs: it neither waits nor recovers, and has no section open."""
    return beat.activity in OF_THE_SCRIPT and not beat.section
