"""The suspects of one job, and the failure round that decides what becomes of them.

A *suspect* is a member that seems to have failed. In a *failure round* the lighthouse asks all
members where they are, and then sends the survivors a Grant with their new quorum. This file only
keeps the data, and failure_rounds.py makes the decisions.
"""

from collections.abc import Iterable

import msgspec

from everstep.core.lighthouse.state.failed_builds import FailedBuild
from everstep.core.lighthouse.state.progress import Stuck
from everstep.core.types import (
    NO_ROUND,
    BoundedDict,
    Cause,
    FailureRound,
    MemberId,
    OrderedSet,
    Quorum,
    Report,
)

STUCK_KEPT_MAX = 1000
# These causes prove that a member has stopped training, since it or its agent has reported that.
KNOWN_DEAD = (Cause.PROCESS_EXITED, Cause.LEFT)


class OpenRound(msgspec.Struct):
    """One handling of a failure, from the first evidence to the Grant."""

    id: FailureRound
    # A member that has not answered by this time becomes a suspect.
    deadline: float
    opened_at: float
    unanswered: OrderedSet[MemberId]
    reports: dict[MemberId, Report] = {}
    # Why the round cannot be decided, as last sent to the members.
    why_undecided: str = ""
    # `why_undecided` usually includes advice on how the operator can end the wait
    # (operator_advice.py). Just after the lighthouse's start the advice is withheld, since groups
    # may yet connect.
    is_advice_withheld: bool = False
    # This is set if the round was opened because a process group could not be built.
    failed_build: FailedBuild | None = None

    def note_answer(self, report: Report) -> None:
        self.reports[report.member] = report
        self.unanswered.discard(report.member)

    def stop_awaiting(self, member: MemberId) -> None:
        """Stop waiting for the member. An answer that it has given stays."""
        self.unanswered.discard(member)

    def drop(self, member: MemberId) -> None:
        """Forget the member's answer, or stop waiting for it."""
        self.reports.pop(member, None)
        self.unanswered.discard(member)

    def await_also(self, members: Iterable[MemberId], until: float) -> None:
        """Wait for these members too. The new deadline holds for all."""
        self.unanswered.update(OrderedSet(members))
        self.deadline = until

    def await_only(self, members: Iterable[MemberId], until: float) -> None:
        """Wait for these members, and for no others."""
        self.unanswered = OrderedSet(members)
        self.deadline = until

    def extend_deadline(self, seconds: float) -> None:
        self.deadline += seconds

    def stay_undecided(self, why: str, *, is_advice_withheld: bool) -> bool:
        """Note why the round cannot be decided. Returns whether that reason is a new one."""
        if why == self.why_undecided:
            return False
        self.why_undecided = why
        self.is_advice_withheld = is_advice_withheld
        return True


class Suspicions:
    """Follows each suspect from the evidence to the Grant. Only its own methods change it."""

    def __init__(self) -> None:
        self.round: OpenRound | None = None
        self.rounds_opened = 0
        # These members seem to have failed. A suspicion may still be dropped before the Grant.
        self.suspects: dict[MemberId, Cause] = {}
        # These members were suspected for lack of progress. Their link threads still answer, so an
        # answer does not clear the suspicion. An entry stays after the member's eviction, so that
        # the lighthouse can tell the process the cause.
        self.stuck: dict[MemberId, Stuck] = BoundedDict(STUCK_KEPT_MAX)
        # The latest Grant has evicted these suspects, and their agents may have to kill them.
        self._evicted: dict[MemberId, Cause] = {}
        # The round that the latest Grant has closed.
        self.granted_round = NO_ROUND

    # ---- one member

    def suspect(self, member: MemberId, cause: Cause) -> None:
        """Make the member a suspect, or replace the cause for which it is one."""
        self.suspects[member] = cause

    def stop_suspecting(self, member: MemberId) -> Cause | None:
        """End the suspicion, and return its cause. Return None if there was no suspicion."""
        return self.suspects.pop(member, None)

    def note_stuck(self, stuck: Stuck) -> None:
        """Note that the member makes no progress, so that no answer of it counts."""
        self.stuck[stuck.member] = stuck

    def note_progress(self, member: MemberId) -> None:
        """Note that a stuck member moves on, so that its answers count again."""
        del self.stuck[member]

    # ---- the round

    def open_round(
        self,
        quorum: Quorum,
        epoch: int,
        now: float,
        timeout_s: float,
        failed_build: FailedBuild | None,
    ) -> OpenRound:
        """Open the next round, which waits for all members of the quorum but the suspects."""
        self.rounds_opened += 1
        self.round = OpenRound(
            id=FailureRound(epoch, self.rounds_opened),
            deadline=now + timeout_s,
            opened_at=now,
            unanswered=OrderedSet(m for m in quorum.member_ids if m not in self.suspects),
            failed_build=failed_build,
        )
        return self.round

    def close_round(self, evicted: Iterable[MemberId]) -> dict[MemberId, Cause]:
        """Close the round for a Grant without `evicted`. Returns the suspects and their causes."""
        assert self.round is not None
        self.granted_round = self.round.id
        causes = dict(self.suspects)
        self._evicted.update((member, causes[member]) for member in evicted if member in causes)
        self.forget_round()
        return causes

    def take_evicted(self) -> dict[MemberId, Cause]:
        """Return the suspects that a Grant has evicted since the last call, for kill_orders.py."""
        evicted = self._evicted
        self._evicted = {}
        return evicted

    def forget_round(self) -> None:
        """Drop the round and all suspects, since their quorum is no longer the current one."""
        self.round = None
        self.suspects.clear()

    def forget_stuck(self) -> None:
        """Forget who was stuck, since the members' ids come from another record from now on."""
        self.stuck.clear()
