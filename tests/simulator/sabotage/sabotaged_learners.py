"""Members that each lack one rule of catching up (P1 to P6 of docs/internals/protocol.md)."""

import msgspec

from everstep.core.member.learners import CatchUpStage
from everstep.core.member.moves import Ballot, VoteCast
from everstep.core.member.proposals import Proposals
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.recovery import Claim
from everstep.core.types import Quorum, QuorumId, Report
from tests.simulator.catching_up import CatchUp


class ReportsTheLineage(Replica):
    """A learner answers a Notice as one that holds the state."""

    @property
    def holds_state(self) -> bool:
        return self.lineage is not None and (not self.is_learner or self.is_settled)


class ClaimsTheLineage(Replica):
    """In the barrier of the next quorum, a learner says that it holds the state."""

    def _claim(self) -> Claim:
        return msgspec.structs.replace(super()._claim(), lineage=self.lineage, is_learner=False)


class VotesAgainstTheOthers(Replica):
    def cast_vote(self, ballot: Ballot) -> VoteCast | None:
        if self.vote is None and self._may_vote():
            self.vote = not ballot.objection
        return super().cast_vote(ballot)


class CountsLearners(Replica):
    def _is_below_minimum(self, quorum: Quorum) -> bool:
        return len(quorum.members) < self.min_replicas

    def _claim(self) -> Claim:
        return msgspec.structs.replace(super()._claim(), min_replicas=1)


class _TakesEveryMemberForFull(Proposals):
    def choose(self, quorum: Quorum, learners: dict[int, CatchUpStage], ballot: Ballot) -> QuorumId:
        return super().choose(quorum, {}, ballot)


class LeavesOnlyLearners(Replica):
    def __init__(self, config: ReplicaConfig) -> None:
        super().__init__(config)
        self._proposals = _TakesEveryMemberForFull()


class SaysThatNothingCommitted(Replica):
    """After it has been a learner, it reports that it never had anything to do with a step."""

    def report(self) -> Report:
        return msgspec.structs.replace(super().report(), has_dropped=False)


class NeverStopsTrying(Replica):
    @property
    def stays_out(self) -> bool:
        return False


class BelievesWithoutACheck(CatchUp):
    def _is_equal(self) -> bool:
        return True
