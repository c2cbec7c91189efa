"""Where time goes: training, detecting, reconfiguring, recovering, waiting. What it adds up to is wall time.

A member's training thread books its time as it makes its moves. After each committed step the job's time grows by that.
It is a part of the live state and of its checkpoints, so it goes on over all restarts. Heartbeats carry both.
"""

import enum

import msgspec

from everstep.core.types import Seconds


class Account(enum.IntEnum):
    """What a training thread's time goes to."""

    TRAINING = 0  # it computes, or waits in a collective that nothing is wrong with
    DETECTING = 1  # the wait that a failure struck, until this member was told or saw the error
    # from then until its step is decided: the round, the new group, reducing and voting again
    RECONFIGURING = 2
    RECOVERING = 3  # without state: it enters a quorum and fetches live state
    WAITING = 4  # for the lighthouse, for enough groups, for others that recover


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


class Ledger(msgspec.Struct):
    """One process's. The training thread books; any thread may read: what is booked is replaced in one store."""

    _booked: tuple[tuple[float, ...], Account, float] = (
        (0.0,) * len(Account),
        Account.WAITING,
        0.0,
    )

    def begin(self, now: float) -> None:
        self._booked = (self._booked[0], Account.WAITING, now)

    def enter(self, account: Account, now: float) -> None:
        """From now on time goes to `account`. Free of cost when it does already."""
        if self._booked[1] is not account:
            self._booked = (self._at(now), account, now)

    def rebook(self, account: Account, since: float, now: float) -> None:
        """The time from `since` (no earlier than the last change) until now went to `account` after all."""
        totals, current, began_at = self._booked
        since = min(max(since, began_at), now)
        changed = list(totals)
        changed[current] += since - began_at
        changed[account] += now - since
        self._booked = (tuple(changed), current, now)

    def spent(self, now: float) -> Spent:
        return Spent(*(round(seconds * 1e3) for seconds in self._at(now)))

    def _at(self, now: float) -> tuple[float, ...]:
        totals, current, began_at = self._booked
        if now <= began_at:
            return totals
        return (*totals[:current], totals[current] + now - began_at, *totals[current + 1 :])


class JobTime(msgspec.Struct, frozen=True, array_like=True):
    """Where the job's time went since its first start, in seconds; a group's share of them where not all were there.

    What these leave of the wall time is that in which no group trained, or steps were made that a restart lost.
    """

    began_at: Seconds = 0.0  # Unix time; 0: no step has committed yet
    until: Seconds = 0.0  # they add up to then
    training_s: Seconds = 0.0
    missing_s: Seconds = 0.0  # of groups that were not there while others were
    disturbed_s: Seconds = 0.0  # a failure was handled, or something waited for

    def after(self, before: Spent, now: Spent, share: float, at: float) -> "JobTime":
        """`before`, `now`: a member's since the last call, with which `share` of all groups trained."""
        total_s, training_s = (
            (now.total_ms - before.total_ms) / 1e3,
            (now.training_ms - before.training_ms) / 1e3,
        )
        return JobTime(
            self.began_at or at - total_s,
            at,
            # some may have been booked elsewhere since
            max(0.0, self.training_s + share * training_s),
            self.missing_s + (1 - share) * total_s,
            self.disturbed_s + share * (total_s - training_s),
        )

    def taken_over(self, spent: Spent, at: float) -> "JobTime":
        """By a member that has `spent` so much. One that has lived since then had it from a peer, who waited for it."""
        gap_s = at - self.until
        if not 0 < gap_s < spent.total_ms / 1e3:
            return self
        return msgspec.structs.replace(self, until=at, disturbed_s=self.disturbed_s + gap_s)

    def goodput(self, at: float) -> float:
        """The part of the time until then that went into steps which count."""
        return min(1.0, self.training_s / max(at - self.began_at, 1e-3))

    def lost(self, at: float) -> dict[str, float]:
        """What the rest of that time went to, as parts of the whole."""
        wall_s = max(at - self.began_at, 1e-3)
        parts = {
            "missing groups": self.missing_s / wall_s,
            "failures and waits": self.disturbed_s / wall_s,
        }
        return {
            **parts,
            "restarts of the whole job": max(0.0, 1 - self.goodput(at) - sum(parts.values())),
        }
