"""Finds a stuck member: it is connected, but its training thread stalls while others wait.

Heartbeats say what a member's training thread is doing, and for how long. A member that is not
waiting for the others is a *laggard*. Its *limit* is how long it may keep them waiting. The usual
limit is learned: ten times the longest time that any member has lately computed between two
collectives (core/hangs/learning.py). It is at least the timeout that the script has given.

Two times must both reach the limit: how long the laggard has been stalled, and how long every
waiting member has waited. When both seem to have reached it, the laggard is asked for a fresh
heartbeat (`ask`), and that heartbeat decides (`check_member`).

Nobody is declared stuck while the laggards are a majority, or while one of them fetches the
training state or is in a section.

If a newcomer keeps the others waiting for too long, they continue without it (`check_newcomer`). It
joins again when it is done. So does a stuck member, unless its grace period runs out first
(core/hangs/grace_period.py).

The idea of the limit comes from adaptive accrual detectors, and from the learned section timeouts
of NVIDIA's resiliency extension. Checking whether others wait is our own: a job whose members all
compute for an hour is healthy.
"""

from collections.abc import Callable

import msgspec

from everstep.core.hangs.grace_period import (
    AWAITED_KILL_FLOOR_S,
    KILL_FLOOR_S,
    REMEDY,
    kill_limit_s,
    why_killed,
)
from everstep.core.hangs.learning import LearnedLimit
from everstep.core.messages import SCRIPT_ACTIVITIES, Activity, Heartbeat
from everstep.core.types import DETAIL_CHARS_MAX, STEPS_ENOUGH, Cause, MemberId, OrderedSet, Quorum

# The learned limit is this factor times the longest recent time between two collectives.
FACTOR = 10.0
# While there are more laggards than this, none of them is checked.
LAGGARDS_MAX = 16
# The others wait for a newcomer for this factor times their own longest time between two
# collectives, and for at least NEWCOMER_S.
NEWCOMER_FACTOR = 3.0
NEWCOMER_S = 1.0
# The lighthouse *takes charge* of a laggard, which suspends its agents' learned timeouts, after
# this factor times the longest recent computation, and at least TAKE_CHARGE_S. That is well before
# the limits that agents learn, at 5 times and 10 s.
TAKE_CHARGE_FACTOR = 3.0
TAKE_CHARGE_S = 3.0
# Two heartbeats report the same activity if its start times differ by at most this much.
SAME_START_S = 0.05


class Stuck(msgspec.Struct, frozen=True):
    """The decision that the others are to continue without this member."""

    member: MemberId
    detail: str
    cause: Cause = Cause.STUCK
    # With the cause STUCK: how long the member may still take to wake up, and the reason that it is
    # given if it has to end at once.
    grace_s: float = 0.0
    why_killed: str = ""


class _Laggard(msgspec.Struct):
    """A member that does not wait for the others, with its latest heartbeat."""

    beat: Heartbeat
    # When its training thread began its current activity, on the lighthouse's clock.
    since: float
    # The member was asked for a fresh heartbeat, because it seemed to have passed its limit.
    is_probed: bool = False
    # Its agents have been asked to suspend their learned timeouts for it (`take_charge`).
    is_in_charge: bool = False


class StuckMemberDetector:
    """Gets every heartbeat of the quorum's members, and says which member is stuck.

    A heartbeat takes O(1), and a check O(LAGGARDS_MAX).
    """

    def __init__(
        self,
        *,
        timeout_s: float | None = None,
        floor_s: float = 10.0,
        initial_s: float = 300.0,
        kill_timeout_s: float | None = None,
    ) -> None:
        """`timeout_s` replaces the learned limit, and `floor_s` is the least that can be learned.

        `initial_s` is a long fixed limit for special cases, such as a member's first steps.
        `kill_timeout_s` replaces the time after which a stuck member is killed.
        """
        self._timeout_s = timeout_s
        self._kill_timeout_s = kill_timeout_s
        self._floor_s = floor_s
        self._initial_s = initial_s
        self._learned: LearnedLimit[MemberId] = LearnedLimit()
        self._quorum: Quorum | None = None
        self._laggards: dict[MemberId, _Laggard] = {}
        # The waiting members, each with the step at which it waits.
        self._waiting: dict[MemberId, int] = {}
        # The waiting members that surely have training left to do. Usually that is all of them.
        # Exception: a restarted group may begin `for step in range(n)` at 0 again, and then run
        # past the job's end (ending.py). The heartbeats of such a group say `may_overrun`.
        self._waiting_in_training: OrderedSet[MemberId] = OrderedSet()
        # The most recent moment at which any member began to wait.
        self._last_wait_began_at = 0.0
        # How long each member's most recent fetch of the training state took.
        self._recovery_s: dict[MemberId, float] = {}
        # How often the others have continued without each newcomer, by replica_id.
        self._times_evicted: dict[str, int] = {}

    def beat(self, member: MemberId, beat: Heartbeat, now: float) -> None:
        """Record from a heartbeat whether the member waits or is a laggard, and learn its times."""
        if beat.recovery is not None:
            self._recovery_s[member] = beat.recovery.seconds
        since = now - beat.activity_s
        self._waiting_in_training.discard(member)
        if beat.activity is Activity.WAITING:
            self._laggards.pop(member, None)
            # A collective times out after minutes, and its members then connect and wait anew. With
            # long steps that is before the limit, which must not begin again each time.
            is_same_wait = self._waiting.get(member) == beat.step
            if not is_same_wait:
                self._last_wait_began_at = max(self._last_wait_began_at, since)
            self._waiting[member] = beat.step
            if not beat.may_overrun:
                self._waiting_in_training.add(member)
        else:
            self._waiting.pop(member, None)
            laggard = self._laggards.get(member)
            # A member that is still in the same activity keeps its entry, and with it `is_probed`.
            has_not_moved = (
                laggard is not None
                and abs(laggard.since - since) <= SAME_START_S
                and beat.activity is laggard.beat.activity
            )
            if has_not_moved:
                self._laggards[member].beat = beat
            else:
                self._laggards[member] = _Laggard(beat, since)
        if beat.steps >= STEPS_ENOUGH:
            self._times_evicted.pop(member.replica_id, None)
            self._learned.note(member, beat.longest_s)

    def forget(self, member: MemberId) -> None:
        self._laggards.pop(member, None)
        self._waiting.pop(member, None)
        self._waiting_in_training.discard(member)
        self._recovery_s.pop(member, None)
        self._learned.forget(member)

    def keep_only(self, quorum: Quorum | None) -> None:
        """Forget members that are not in this quorum. This is O(1) if the quorum is unchanged."""
        if quorum is self._quorum:
            return
        self._quorum = quorum

        def is_member(member: MemberId) -> bool:
            return quorum is not None and quorum.is_member(member)

        self._learned.keep_only(is_member)
        for table in (self._laggards, self._waiting, self._waiting_in_training, self._recovery_s):
            for member in list(table):
                if not is_member(member):
                    del table[member]

    def next_deadline(self) -> float | None:
        """Return when to ask the laggards for a heartbeat, or None while nobody can be stuck."""
        if not self._are_laggards_few():
            return None
        deadlines = []
        for laggard in self._laggards.values():
            if not is_busy_in_script(laggard.beat):
                # For example, this laggard fetches the training state. Meanwhile nobody is stuck.
                return None
            if not laggard.is_probed:
                deadlines.append(self._awaited_since(laggard) + self._wait_limit_s(laggard))
        # Nobody is stuck until all laggards are past their limit, so take the maximum.
        return max(deadlines, default=None)

    def ask(self, now: float) -> list[MemberId]:
        """Return the members that seem to have passed their limit.

        The caller asks them for a heartbeat, and passes the answer to `check_member`.
        """
        deadline = self.next_deadline()
        if deadline is None or now < deadline:
            return []
        for laggard in self._laggards.values():
            laggard.is_probed = True
        return list(self._laggards)

    def check_member(
        self, member: MemberId, now: float, can_continue: Callable[[], bool] = lambda: True
    ) -> Stuck | None:
        """Check a member after its heartbeat.

        The member is stuck if all waiting members have waited for as long as its limit, and every
        laggard has been stalled for that laggard's own limit. `can_continue` returns whether enough
        other members remain to commit without this one.
        """
        laggard = self._laggards.get(member)
        if laggard is None or not laggard.is_probed or not self._are_laggards_few():
            return None
        limit = self._wait_limit_s(laggard)
        have_others_waited_enough = now >= self._last_wait_began_at + limit
        if not have_others_waited_enough:
            return None
        # The laggards include `member` itself.
        if not all(map(self._is_past_limit, self._laggards.values())):
            return None
        stood_s = laggard.beat.activity_s
        place = f"{laggard.beat.place[:DETAIL_CHARS_MAX]}: " if laggard.beat.place else ""
        why_evicted = (
            f"no progress for {stood_s:.1f} s (timeout {limit:.1f} s) while others wait; "
            f"{REMEDY}, or raise --stuck-timeout"
        )
        floor_s = KILL_FLOOR_S if can_continue() else AWAITED_KILL_FLOOR_S
        grace_s = kill_limit_s(limit, self._kill_timeout_s, floor_s) - limit
        return Stuck(member, place + why_evicted, grace_s=grace_s, why_killed=why_killed(stood_s))

    def take_charge(self, member: MemberId) -> float | None:
        """If the member is about to be declared stuck, return the time until its kill, once.

        Its agents would otherwise kill it first, by limits that they have learned themselves.
        """
        laggard = self._laggards.get(member)
        if laggard is None or laggard.is_in_charge or not self._are_laggards_few():
            return None
        usual_s = self._learned.seconds(TAKE_CHARGE_FACTOR, TAKE_CHARGE_S)
        if not is_busy_in_script(laggard.beat) or laggard.beat.activity_s < usual_s:
            return None
        laggard.is_in_charge = True
        return kill_limit_s(self._wait_limit_s(laggard), self._kill_timeout_s)

    def check_newcomer(
        self, member: MemberId, now: float, can_continue: Callable[[], bool], reentry_s: float = 0.0
    ) -> Stuck | None:
        """Check after a heartbeat whether the others wait too long for this member's first steps.

        `can_continue` returns whether enough other members remain to commit without this one. To
        evict it and let it in again would cost them `reentry_s`.
        """
        laggard = self._laggards.get(member)
        if laggard is None or not self._learned.has_reports or len(self._laggards) > LAGGARDS_MAX:
            return None
        # A script with a timeout of its own is given that time (G11).
        if laggard.beat.patience_s:
            return None
        # A newcomer is evicted only if newcomers alone cause the wait.
        if not all(map(_is_newcomer, self._laggards.values())):
            return None
        # A newcomer that is evicted has to fetch the training state from the others again. So they
        # wait at least as long as its previous fetch took.
        floor_s = max(NEWCOMER_S, self._recovery_s.get(member, 0.0))
        # Some newcomers never get faster, so the limit doubles whenever this member is evicted.
        times = self._times_evicted.get(member.replica_id, 0)
        limit = self._learned.seconds(NEWCOMER_FACTOR, floor_s) * 2**times + reentry_s
        waited_s = now - self._awaited_since(laggard)
        if waited_s < limit or not can_continue():
            return None
        self._times_evicted[member.replica_id] = times + 1
        detail = (
            f"the others have waited {waited_s:.1f} s for its first steps, and continue without it "
            "until it is done"
        )
        return Stuck(member, detail, Cause.WARMING_UP)

    def limit_of(self, beat: Heartbeat) -> float:
        """Return for how many seconds the member that sent this heartbeat may stall.

        Usually that is the learned limit. A member that may be at work which takes longer than a
        step gets at least `initial_s`.
        """
        floor_s = max(self._floor_s, beat.patience_s)
        usual = self._timeout_s or self._learned.seconds(FACTOR, floor_s)
        # In its first steps, it may still be importing, compiling or loading its first batches.
        is_warming_up = beat.steps < STEPS_ENOUGH
        # In an evaluation, the limit applies to each forward pass.
        is_evaluating = beat.activity is Activity.EVALUATING
        # If none of the waiting members surely has training left, the job may be at its end. This
        # member may then be saving the final model.
        may_have_finished = bool(self._waiting) and not self._waiting_in_training
        if is_warming_up or is_evaluating or may_have_finished:
            return max(self._initial_s, usual)
        return usual

    def _wait_limit_s(self, laggard: _Laggard) -> float:
        """Return how long the others wait for this laggard."""
        limit = self.limit_of(laggard.beat)
        if self._timeout_s or self._learned.has_reports:
            return limit
        # Nothing is learned in a job's first steps, each of which may take longer than `initial_s`.
        # The only measure is how long the others have computed in this one.
        others_computed_s = self._last_wait_began_at - laggard.since
        return max(limit, NEWCOMER_FACTOR * others_computed_s)

    def _awaited_since(self, laggard: _Laggard) -> float:
        """Return the moment from which the laggard's limit counts."""
        return max(laggard.since, self._last_wait_began_at)

    def _are_laggards_few(self) -> bool:
        """Return whether there are laggards, and few enough of them to be checked.

        If most members take long at the same time, the script presumably intends that.
        """
        return 0 < len(self._laggards) <= min(LAGGARDS_MAX, len(self._waiting))

    def _is_past_limit(self, laggard: _Laggard) -> bool:
        beat = laggard.beat
        return is_busy_in_script(beat) and beat.activity_s >= self.limit_of(beat)


def _is_newcomer(laggard: _Laggard) -> bool:
    """Return whether the laggard computes its first steps. An evaluation does not count."""
    beat = laggard.beat
    return beat.steps < STEPS_ENOUGH and beat.activity is Activity.COMPUTING and not beat.section


def is_busy_in_script(beat: Heartbeat) -> bool:
    """Return whether the member is computing or evaluating, and is in no section."""
    return beat.activity in SCRIPT_ACTIVITIES and not beat.section
