"""Accounts for where wall time goes: training, detecting, reconfiguring, recovering and waiting.

Each of these five is an `Account`. Three classes hold totals:

    Ledger    The running totals of one process, kept by its Stopwatch (core/member/stopwatch.py).
    Spent     A snapshot of a Ledger.
    JobTime   The totals of the whole job. After each committed step, a member adds to them what its
              Ledger has gained. They are part of the live state and of checkpoints, so they survive
              when a group rejoins or the job resumes.

Heartbeats carry a Spent and a JobTime to the lighthouse.
"""

import enum
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from everstep.core.types import Seconds


class Account(enum.IntEnum):
    """What a training thread's time goes to."""

    # The thread computes, or waits in a collective that nothing is wrong with.
    TRAINING = 0
    # It waits in a collective that a failure has struck, and does not know of the failure yet.
    DETECTING = 1
    # It knows of the failure, and its step is not decided yet. This covers the failure round,
    # building the new process group, and reducing and voting again.
    RECONFIGURING = 2
    # Its group has no state yet, and is entering a quorum or fetching the live state.
    RECOVERING = 3
    # It waits for the lighthouse, for enough groups, or for other groups that recover.
    WAITING = 4


class Spent(msgspec.Struct, frozen=True, array_like=True):
    """Milliseconds on each account, in the order of Account, since the process made its Manager."""

    training_ms: int = 0
    detecting_ms: int = 0
    reconfiguring_ms: int = 0
    recovering_ms: int = 0
    waiting_ms: int = 0

    @property
    def total_ms(self) -> int:
        return sum(msgspec.structs.astuple(self))

    @property
    def lost_ms(self) -> int:
        return self.total_ms - self.training_ms


class _Balance(NamedTuple):
    # The seconds on each account until `began_at`, in the order of Account.
    totals: tuple[float, ...] = (0.0,) * len(Account)
    current: Account = Account.WAITING
    began_at: float = 0.0


class Ledger(msgspec.Struct):
    """The seconds that one process has spent on each account.

    Only the training thread writes, and any thread may read.
    """

    # It is replaced in one assignment, so that a reader always sees values that belong together.
    _balance: _Balance = _Balance()

    def begin(self, now: float) -> None:
        """Start the clock, on the account WAITING."""
        self._balance = _Balance(self._balance.totals, Account.WAITING, now)

    def enter(self, account: Account, now: float) -> None:
        """Count the time from now on under `account`. This is cheap if it is current already."""
        if self._balance.current is not account:
            self._balance = _Balance(self._totals_at(now), account, now)

    def reassign(self, account: Account, since: float, now: float) -> None:
        """Move the time from `since` until now to `account`. The current account does not change.

        A wait in a collective counts as TRAINING at first. If a failure turns out to be its cause,
        this moves it to DETECTING. Time before the last `enter` or `reassign` is never moved.
        """
        totals, current, began_at = self._balance
        since = min(max(since, began_at), now)
        changed = list(totals)
        changed[current] += since - began_at
        changed[account] += now - since
        self._balance = _Balance(tuple(changed), current, now)

    def spent(self, now: float) -> Spent:
        return Spent(*[round(seconds * 1e3) for seconds in self._totals_at(now)])

    def _totals_at(self, now: float) -> tuple[float, ...]:
        totals, current, began_at = self._balance
        if now <= began_at:
            return totals
        changed = list(totals)
        changed[current] = totals[current] + now - began_at
        return tuple(changed)


class JobTime(msgspec.Struct, frozen=True, array_like=True):
    """The seconds since the job's first step, split by what they were spent on.

    A second in which 3 of 4 groups train adds 0.75 s to `training_s`, and 0.25 s to `missing_s`.
    If those 3 groups charge the second to an account other than TRAINING, the 0.75 s go into
    `disturbed_s` instead.

    These three totals may add up to less than the wall time. They exclude the time in which the
    whole job was down, and the time of steps that a restart has lost. The method `lost` reports
    that remainder as "restarts of the whole job".
    """

    # The Unix time at which the job's first step began. It is 0 until a step has committed.
    # It moves with `until` when the clock is set, and when the job resumes after a stop.
    began_at: Seconds = 0.0
    # The totals cover the time up to this Unix time.
    until: Seconds = 0.0
    training_s: Seconds = 0.0
    # The time in which some groups were missing, weighted by the fraction that was missing.
    missing_s: Seconds = 0.0
    # In this time the groups handled a failure, or waited for something.
    disturbed_s: Seconds = 0.0
    # The job has ended on purpose at `until`. The time until it resumes is not counted.
    is_stopped: bool = False

    @property
    def wall_s(self) -> float:
        return max(0.0, self.until - self.began_at)

    def ending_at(self, until: float) -> JobTime:
        """Return the same totals on another clock, by which they end at `until`."""
        if not self.began_at:
            return self
        # A clock that was reset to 1970 must not make the beginning 0 or negative.
        began_at = max(1.0, until - self.wall_s)
        return msgspec.structs.replace(self, began_at=began_at, until=began_at + self.wall_s)

    def after(self, before: Spent, current: Spent, share: float, at: float) -> JobTime:
        """Return these totals plus the time between two snapshots of a member's ledger.

        `share` is the fraction of the job's groups that have trained in that time. `at` is the Unix
        time of the second snapshot, `current`.
        """
        total_s = (current.total_ms - before.total_ms) / 1e3
        # This can be negative: `before` may have counted a wait as training, which `reassign` has
        # later moved to DETECTING.
        training_s = (current.training_ms - before.training_ms) / 1e3
        return JobTime(
            began_at=self.began_at or at - total_s,
            until=at,
            training_s=max(0.0, self.training_s + share * training_s),
            missing_s=self.missing_s + (1 - share) * total_s,
            disturbed_s=self.disturbed_s + share * (total_s - training_s),
        )

    def taken_over(self, spent: Spent, at: float) -> JobTime:
        """Return the totals for a member that has fetched them from a peer at `at`.

        The peer has waited for the transfer since `until`, so that gap counts as disturbed. But a
        gap that is longer than the member's own ledger, `spent`, only shows that the clocks differ.
        """
        gap_s = at - self.until
        if not self.began_at or self.is_stopped or not 0 < gap_s < spent.total_ms / 1e3:
            return self.ending_at(at)
        return msgspec.structs.replace(self, until=at, disturbed_s=self.disturbed_s + gap_s)

    def resumed(self, at: float) -> JobTime:
        """Return the totals for a job that has read them from a checkpoint at `at`.

        Unless the job was stopped, the time since `until` is added to the wall time and to no
        total. So it counts as a restart of the job.
        """
        if not self.began_at or self.is_stopped or at < self.until:
            return self.ending_at(at)
        return msgspec.structs.replace(self, until=at)

    def goodput(self, at: float) -> float:
        """Return the fraction of the time up to `at` that went into steps which count."""
        return min(1.0, self.training_s / max(at - self.began_at, 1e-3))

    def lost(self, at: float, others_s: Mapping[str, float] | None = None) -> dict[str, float]:
        """Return what the rest of the time up to `at` went to, in fractions of the whole.

        `others_s` has the seconds that were lost to further causes, which are in no total.
        """
        wall_s = max(at - self.began_at, 1e-3)
        parts = {
            "missing groups": self.missing_s / wall_s,
            "failures and waits": self.disturbed_s / wall_s,
        }
        parts |= {cause: seconds / wall_s for cause, seconds in (others_s or {}).items() if seconds}
        return {
            **parts,
            "restarts of the whole job": max(0.0, 1 - self.goodput(at) - sum(parts.values())),
        }
