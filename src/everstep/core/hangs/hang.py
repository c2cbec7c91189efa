"""Finds which rank of a node hangs.

The monitor (monitor/reader.py, in the agent) polls the ranks. It asks `HangDetector.due` which ones
to poll, and passes a `View` of each (rank_view.py) to `receive`. That checks the views, schedules
the next polls, and returns what it has found (findings.py).

A *clock* is one running timeout. At its *soft* deadline the rank becomes suspect, and at its *hard*
deadline it hangs. Its length, the *limit*, may be given by the user, or *learned* from recent
durations. A rank *waits* while it is in a section that is marked as a wait for other ranks.

The rules R1 to R4 and R8, in clocks.py, say which clocks run. By R8, the script's clocks do not run
while Everstep itself keeps the rank waiting (the rank is *held up*). This file adds four:

R5  Suppose rank 0 waits, and rank 1 of the node has not arrived at that wait. Then rank 1 *blocks*
    rank 0, and rank 0 does not count as hung. Rank 1 is subject to its own limits or, if it has
    none, to the limit of rank 0. When rank 1 is found to hang, the clocks of rank 0 restart.
R6  If the monitor itself was stopped or late, all deadlines are extended by that delay.
R7  A rank is found to hang only once. After `forget` and `watch` it is checked again.
R9  While other groups wait for a rank's group, the lighthouse decides when that is killed. At its
    request, the clocks that run at that moment are extended, if their limits are learned.
"""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from everstep.core.hangs.clocks import Clock, HangPolicy, Mechanism, running_clocks
from everstep.core.hangs.findings import Cleared, Finding, Hung, Suspected
from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, Limits
from everstep.core.hangs.rank_view import STATE_UNINTERRUPTIBLE, View

# The minimum interval between two polls of a rank, unless a hard deadline comes sooner.
POLL_MIN_S = 0.05
# The maximum interval between two polls of a rank. Polls also collect the data for learned limits.
POLL_MAX_S = 10.0
# The maximum interval between two polls of a suspect rank, as a fraction of the shortest limit.
SUSPECT_POLL_SHARE = 0.1
# The maximum interval between two polls of any rank, as a fraction of `HangPolicy.stopped_s`.
STOPPED_POLL_SHARE = 0.1
# If `due` has returned a rank and no view of it arrives, the rank is due again after this time.
POLL_RETRY_S = 1.0
# The shortest pause of the monitor that counts (R6), and how many such pauses are remembered.
PAUSE_MIN_S = 0.05
PAUSES_MAX = 16
# These limits are on the state of the process, and not on what its script does.
_OF_PROCESS = (Mechanism.STOPPED, Mechanism.UNINTERRUPTIBLE)
_KEY_OF = {Mechanism.HEARTBEAT: HEARTBEAT, Mechanism.OUTSIDE: OUTSIDE}


class _Rank(msgspec.Struct):
    """What the detector knows of one rank's process."""

    number: int
    spawned_at: float
    view: View = View()
    # When the process was first seen in its present /proc state, such as stopped or
    # uninterruptible. If an uninterruptible process uses CPU time, this is reset.
    state_since: float = 0.0
    # When the next poll is due.
    poll_at: float = 0.0
    # When the rank's clocks were last restarted: it had waited for a rank that hung, or was held
    # up.
    timeouts_restarted_at: float = -math.inf
    # R8 applies: Everstep keeps the rank waiting, or another rank saves or fetches its state.
    is_excused: bool = False
    # When the rank's learned limits were last extended, and until when (R9).
    extended_at: float = -math.inf
    extended_until: float = -math.inf
    is_suspect: bool = False
    is_hung: bool = False


class _Pause(NamedTuple):
    """A time in which the monitor itself did not run."""

    ended_at: float
    length_s: float


class HangDetector:
    """Finds which of a node's ranks hangs. The caller may number the ranks as it likes."""

    def __init__(self, policy: HangPolicy) -> None:
        self._policy = policy
        self.limits = Limits(policy.limits)
        self._ranks: dict[int, _Rank] = {}
        self._pauses: list[_Pause] = []
        # What `next_deadline` last returned. If `due` is called well after that time, the monitor
        # (the caller of this class) was late (R6).
        self._wake_at: float | None = None

    def watch(self, rank: int, spawned_at: float, now: float) -> None:
        """Begin to watch a new process."""
        self._ranks[rank] = _Rank(rank, spawned_at, state_since=now, poll_at=now + POLL_MIN_S)

    def forget(self, rank: int) -> None:
        if self._ranks.pop(rank, None) is not None:
            self.limits.forget(rank)

    def set_timeouts(self, rank: int, timeouts: Mapping[str, float | None], now: float) -> None:
        """Take the limits that this rank's script has calculated."""
        self.limits.set_calculated(rank, timeouts)
        self._poll_soon(now)

    def excuse(self, ranks: Iterable[int], now: float) -> None:
        """Restart the clocks of these ranks, since they waited for a rank that is being ended."""
        for rank in ranks:
            if rank in self._ranks:
                self._ranks[rank].timeouts_restarted_at = now

    def suspend_learned_timeouts(self, rank: int, seconds: float, now: float) -> None:
        """Keep the rank's running clocks from expiring for `seconds`, if they are learned (R9)."""
        if rank in self._ranks:
            self._ranks[rank].extended_at = now
            self._ranks[rank].extended_until = now + seconds

    def next_deadline(self) -> float | None:
        self._wake_at = min((rank.poll_at for rank in self._ranks_not_hung()), default=None)
        return self._wake_at

    def due(self, now: float) -> list[int]:
        """Return the ranks to poll now.

        If a due rank has passed a hard deadline according to its last view, it may hang. Then all
        ranks are returned, since R5 needs fresh views to tell which rank waits for which.
        """
        self._record_own_pause(now)
        due = [rank for rank in self._ranks_not_hung() if now >= rank.poll_at]
        if any(self._expired_clock(rank, now) is not None for rank in due):
            due = self._ranks_not_hung()
        for rank in due:
            rank.poll_at = now + POLL_RETRY_S
        return [rank.number for rank in due]

    def receive(self, views: Mapping[int, View], now: float) -> list[Finding]:
        """Check the views of these ranks.

        The caller must take `now` before it reads any view. A section may end in time just after
        its view was read, and a later `now` could make that section look overdue.
        """
        watched = [self._ranks[number] for number in views if number in self._ranks]
        polled = [rank for rank in watched if not rank.is_hung]
        shortest_before = self.limits.shortest()
        for rank in polled:
            self._take_view(rank, views[rank.number], now)
        self._update_excuses(now)
        findings: list[Finding] = []
        for rank in polled:
            findings += self._update_suspicion(rank, now)
        for rank in polled:
            # A rank may have been blamed earlier in this loop.
            if not rank.is_hung and (clock := self._expired_clock(rank, now)) is not None:
                findings += self._find_hung(rank, clock, now)
        for rank in polled:
            self._schedule_poll(rank, now)
        if self.limits.shortest() != shortest_before:
            self._poll_soon(now)
        return findings

    def _ranks_not_hung(self) -> list[_Rank]:
        return [rank for rank in self._ranks.values() if not rank.is_hung]

    def _take_view(self, rank: _Rank, view: View, now: float) -> None:
        # An uninterruptible process that still uses CPU time is making progress (R4).
        works_in_kernel = view.state == STATE_UNINTERRUPTIBLE and view.cpu_s != rank.view.cpu_s
        if view.state != rank.view.state or works_in_kernel:
            rank.state_since = now
        rank.view = view
        self.limits.note(rank.number, view.observed)

    def _update_excuses(self, now: float) -> None:
        """Work out which ranks are held up, and restart the clocks of those that were (R8)."""
        ranks = self._ranks_not_hung()
        does_any_move_state = any(rank.view.moves_state for rank in ranks)
        for rank in ranks:
            was_excused = rank.is_excused
            rank.is_excused = does_any_move_state or rank.view.is_held_up
            if was_excused and not rank.is_excused:
                rank.timeouts_restarted_at = now

    # ---- deadlines

    def _clocks(self, rank: _Rank) -> list[Clock]:
        return running_clocks(
            rank.view,
            self._policy,
            self.limits,
            spawned_at=rank.spawned_at,
            state_since=rank.state_since,
            is_excused=rank.is_excused,
        )

    def _hard_deadline(self, rank: _Rank, clock: Clock) -> float:
        deadline = self._deadline(rank, clock, clock.limit_s)
        return max(deadline, rank.extended_until) if self._is_extended(rank, clock) else deadline

    def _is_extended(self, rank: _Rank, clock: Clock) -> bool:
        key = _KEY_OF.get(clock.mechanism, clock.section)
        return (
            clock.since <= rank.extended_at and bool(key) and self.limits.is_left_to_learning(key)
        )

    def _soft_deadline(self, rank: _Rank, clock: Clock) -> float:
        return self._deadline(rank, clock, clock.limit_s * self._policy.soft_share)

    def _deadline(self, rank: _Rank, clock: Clock, allowed_s: float) -> float:
        # The monitor's own pauses since the activity began are added to the allowed time (R6).
        paused_s = sum(pause.length_s for pause in self._pauses if pause.ended_at > clock.since)
        # No wait excuses a process that is stopped or uninterruptible.
        restarted_at = -math.inf if clock.mechanism in _OF_PROCESS else rank.timeouts_restarted_at
        return max(clock.since, restarted_at) + allowed_s + paused_s

    def _expired_clock(self, rank: _Rank, now: float) -> Clock | None:
        """Return the clock whose hard deadline has passed first, if any has passed."""
        expired = [clock for clock in self._clocks(rank) if now >= self._hard_deadline(rank, clock)]
        return min(expired, key=lambda clock: self._hard_deadline(rank, clock), default=None)

    def _record_own_pause(self, now: float) -> None:
        if self._wake_at is not None and now - self._wake_at >= PAUSE_MIN_S:
            self._pauses.append(_Pause(now, now - self._wake_at))
            self._pauses = self._pauses[-PAUSES_MAX:]
        self._wake_at = None

    # ---- when to poll

    def _schedule_poll(self, rank: _Rank, now: float) -> None:
        """Schedule the next poll: at the rank's next deadline, or after its polling interval."""
        poll_at = now + self._poll_interval(rank)
        clocks = self._clocks(rank)
        for clock in clocks:
            if (soft := self._soft_deadline(rank, clock)) > now:
                poll_at = min(poll_at, soft)
        poll_at = max(poll_at, now + POLL_MIN_S)
        # A hard deadline is met exactly, however soon it comes.
        for clock in clocks:
            if (hard := self._hard_deadline(rank, clock)) > now:
                poll_at = min(poll_at, hard)
        rank.poll_at = poll_at

    def _poll_interval(self, rank: _Rank) -> float:
        """Return a polling interval short enough to catch a clock that starts running now.

        Suppose the shortest limit is 10 s, and `soft_share` is 0.5. An activity that begins after
        this poll reaches its soft deadline in 5 s at the earliest, so the next poll can wait that
        long. A rank that opens 100,000 sections a second thus needs no more polls than any other.
        """
        policy = self._policy
        share = SUSPECT_POLL_SHARE if rank.is_suspect else policy.soft_share
        intervals = [POLL_MAX_S]
        if (shortest := self.limits.shortest()) is not None:
            intervals.append(shortest * share)
        # Only a poll shows that a process is stopped, so its clock starts up to one interval late.
        if policy.stopped_s is not None:
            intervals.append(policy.stopped_s * STOPPED_POLL_SHARE)
        if policy.uninterruptible_s is not None:
            intervals.append(policy.uninterruptible_s * share)
        return min(intervals)

    def _poll_soon(self, now: float) -> None:
        """Bring all polls forward, since the limits have changed."""
        for rank in self._ranks.values():
            rank.poll_at = min(rank.poll_at, now + POLL_MIN_S)

    # ---- who is suspect, and who hangs

    def _update_suspicion(self, rank: _Rank, now: float) -> list[Finding]:
        """Report a rank once when it passes a soft deadline, and once when it is no longer late."""
        late = [clock for clock in self._clocks(rank) if now >= self._soft_deadline(rank, clock)]
        if late and not rank.is_suspect:
            rank.is_suspect = True
            worst = min(late, key=lambda clock: self._hard_deadline(rank, clock))
            return [Suspected(rank.number, worst.describe(now), worst)]
        if rank.is_suspect and not late:
            rank.is_suspect = False
            return [Cleared(rank.number, "it is making progress again")]
        return []

    def _find_hung(self, rank: _Rank, clock: Clock, now: float) -> list[Finding]:
        """Find the ranks to blame for this rank's expired limit (R5). There may be none yet."""
        blockers = self._blocking_ranks(rank, clock)
        if not blockers:
            return [self._declare_hung(rank, clock, now)]
        # The rank only waits for others. First blame the blockers whose own limit has expired.
        overdue: list[Finding] = [
            self._declare_hung(blocker, own_clock, now)
            for blocker in blockers
            if (own_clock := self._expired_clock(blocker, now)) is not None
        ]
        if overdue:
            return overdue
        # A blocker within its own limits is left alone. One without limits is subject to `clock`.
        unlimited = [blocker for blocker in blockers if not self._uses_own_limits(blocker)]
        return [
            self._declare_hung(blocker, clock, now, uses_limit_of=rank.number)
            for blocker in unlimited
        ]

    def _blocking_ranks(self, waiter: _Rank, clock: Clock) -> list[_Rank]:
        """Return the ranks that block `waiter`, whose `clock` has expired.

        If it has expired because `waiter` is stopped or uninterruptible, no other rank is to blame.
        """
        if clock.mechanism in _OF_PROCESS:
            return []
        others = [rank for rank in self._ranks_not_hung() if rank is not waiter]
        active = [
            rank for rank in others if rank.view.has_shown_life and not rank.view.is_monitoring_off
        ]
        return [rank for rank in active if _is_blocked_by(waiter, rank, clock.limit_s)]

    def _uses_own_limits(self, rank: _Rank) -> bool:
        """Return whether the rank is subject to its own limits (R5).

        That is so if one of its clocks is running. It is also so in a section whose limit was set
        to None on purpose, and while the rank is held up (R8): the rank may take any time there,
        even while others wait for it.
        """
        if self._clocks(rank) or rank.is_excused:
            return True
        names = (section.name for section in rank.view.sections)
        return any(self.limits.is_unlimited_on_purpose(name) for name in names)

    def _declare_hung(
        self, rank: _Rank, clock: Clock, now: float, uses_limit_of: int | None = None
    ) -> Hung:
        """Mark the rank as hung, and restart the clocks of the ranks that waited for it."""
        rank.is_hung = True
        waiting: list[tuple[int, str]] = []
        for other in self._ranks.values():
            if other is not rank and _is_blocked_by(other, rank, clock.limit_s):
                other.timeouts_restarted_at = now
                names = [section.name for section in other.view.sections if section.waits]
                waiting += [(other.number, name) for name in names]
        detail = clock.describe(now)
        if uses_limit_of is not None:
            detail = f"another rank is waiting for it: {detail}"
        return Hung(rank.number, detail, clock, tuple(waiting), uses_limit_of)


def _is_blocked_by(waiter: _Rank, blocker: _Rank, expired_limit_s: float) -> bool:
    """Return whether `waiter` waits, and `blocker` has not arrived at that wait yet (R5).

    `expired_limit_s` is the limit whose expiry has prompted this check. It only sets a tolerance.
    """
    since = waiter.view.waits_since
    if since is None or blocker.view.waits_since is not None:
        return False
    # The blocker does not wait now. It has passed this wait if it left a wait more than `slack_s`
    # after the waiter began to wait. The slack is needed because ranks do not leave a wait at the
    # same instant: the waiter may enter this wait while the blocker is still in the previous one.
    slack_s = expired_limit_s / 2
    left_wait_at = blocker.view.wait_ended_at
    has_passed = left_wait_at is not None and left_wait_at > since + slack_s
    return not has_passed
