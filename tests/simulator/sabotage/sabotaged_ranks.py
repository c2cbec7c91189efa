"""Machines of a group's ranks (core/member/leader.py and follower.py) that lack one rule each."""

import msgspec

from everstep.core.member.attempts import Beginning
from everstep.core.member.follower import Follower
from everstep.core.member.group_messages import RankEvent, StepKey, ToFollower, View
from everstep.core.member.leader import Leader
from everstep.core.member.moves import Ballot, VoteCast
from everstep.core.member.replica_events import ReplicaEvent, StateRecovered, UnitReduced
from everstep.core.messages import AbortCollectives, Effect
from everstep.core.recovery import Claim, RecoveryPlan
from everstep.core.types import Quorum
from tests.simulator.checkers import Unit
from tests.simulator.group_ends import FollowerParty
from tests.simulator.sabotage import sabotage


class VotesForItsFollowers(Leader):
    """The group's vote is cast without the other ranks' ballots."""

    def cast_ballot(self, ballot: Ballot) -> tuple[VoteCast | None, list[Effect]]:
        self._reports[Ballot] |= dict.fromkeys(range(self.group_size), ballot)
        return super().cast_ballot(ballot)


class ReducesForItsFollowers(Leader):
    """The scripts are given a result when the leader has it."""

    def _record_report(
        self, rank: int, event: RankEvent, key: StepKey | None, now: float
    ) -> list[Effect]:
        if not isinstance(event, UnitReduced):
            return super()._record_report(rank, event, key, now)
        out: list[Effect] = []
        for each in range(self.group_size) if rank == 0 else ():
            out += super()._record_report(each, event, key, now)
        return out


class ForgetsItsUnits(Leader):
    """H19: what its ranks' scripts were given is reduced again after every failure."""

    def _enter(self, quorum: Quorum) -> None:
        self.units = 0
        super()._enter(quorum)


class LetsFollowersGoDuringAVote(Leader):
    """The followers hear that the group has left, though its last vote may still commit."""

    @property
    def _may_followers_leave(self) -> bool:
        return self.departure.has_left or super()._may_followers_leave


class RejoinsWithoutARank(Leader):
    """An evicted group joins again, although the script has ended on one of its ranks."""

    can_never_rejoin = False


class LeavesDuringAComparison(Leader):
    """Its release by the lighthouse ends the comparison that would commit the last step."""

    @property
    def _is_comparison_on_its_way(self) -> bool:
        return False


class ContinuesFromTheFewest(Leader):
    """H24: the barrier ends with what every script was given, not with what any was."""

    def _plan(self, claims: tuple[Claim, ...]) -> RecoveryPlan:
        return msgspec.structs.replace(
            super()._plan(claims), units=min(claim.units for claim in claims)
        )


class AbortsWithoutAVote(sabotage.AbortsWithoutAVote, Leader):
    """H22: its group drops an attempt wherever it is."""


class GivesBeforeItIsCounted(FollowerParty):
    """H20: its script has a result before the leader has counted it, and a freeze comes between the two."""

    def _complete(self, quorum: Quorum, unit: int) -> None:
        if unit == len(self._seen):
            self._seen.append(Unit(quorum.id, self._complete_here[unit]))
        super()._complete(quorum, unit)


class KeepsAResultUntilSettled(FollowerParty):
    """After a failure its script waits for the next quorum first, and those of the other ranks wait for it."""

    def _hand_over(self, count: int) -> None:
        if self.replica.is_settled and not self.replica.is_frozen:
            super()._hand_over(count)


class RecoversForItsFollowers(Leader):
    """The state is recovered when the leader's part of it is."""

    def _record_report(
        self, rank: int, event: RankEvent, key: StepKey | None, now: float
    ) -> list[Effect]:
        if isinstance(event, StateRecovered) and self._is_current(event, key):
            self._reports[StateRecovered] |= dict.fromkeys(range(self.group_size), event)
        return super()._record_report(rank, event, key, now)


class KeepsItsCollectives(Follower):
    """A notice does not abort a follower's collectives."""

    def _adopt_view(self, view: View) -> list[Effect]:
        return [
            effect
            for effect in super()._adopt_view(view)
            if not isinstance(effect, AbortCollectives)
        ]


class AppliesAtOnce(Follower):
    """It applies its part of the state before the other ranks have theirs."""

    def receive(self, event: ToFollower | ReplicaEvent, now: float) -> list[Effect]:
        effects = super().receive(event, now)
        self._has_to_apply |= isinstance(event, StateRecovered) and bool(effects)
        return effects


class BeginsInItsOwnQuorum(Follower):
    """It begins the step as the quorum is by then, not as it was when its leader's script began it."""

    def begin_attempt(self) -> Beginning:
        return msgspec.structs.replace(super().begin_attempt(), members=self.beginning().members)


class BeginsOnceSettled(Follower):
    """It settles in the newest quorum before it begins what its leader has begun."""

    @property
    def has_leader_begun(self) -> bool:
        return self.is_settled and not self.is_frozen and self._serial_number in self._began


class BallotsOnce(Follower):
    """It does not vote again where the same step is voted on in another quorum."""

    def cast_ballot(self, ballot: Ballot) -> tuple[VoteCast | None, list[Effect]]:
        cast, effects = super().cast_ballot(ballot)
        if self._step_voted == (self.step, self.attempt):
            return cast, []
        self._step_voted = (self.step, self.attempt)
        return cast, effects

    _step_voted = (-1, -1)
