"""How the members of a quorum tell from their votes who is still copying the state.

A *learner* is a group that is catching up. While a quorum has learners, each member sends a stage
with its vote. Each member's state machine (replica.py) keeps the learners' stages in a dict, by
their ranks in the quorum.

The stages, in ascending order:

    ENTERED    The learner has not voted in this quorum yet.
    FETCHING   It will read its donor's state during the next step.
    CHECKING   It will compare its state with its donor's at the next vote.
    FULL       It has found the two equal, and becomes a full member if this step commits.

The rules are P1 and P3 in docs/internals/protocol.md.
"""

from everstep.core.member.learners import CatchUpStage
from everstep.core.member.moves import Ballot
from everstep.core.member.replica_events import VoteEnded
from everstep.core.recovery import are_too_many_joiners
from everstep.core.types import MemberId, Quorum


def stage_to_send(ballot: Ballot, *, is_learner: bool) -> CatchUpStage:
    """Return the stage that a member sends with its vote."""
    if not is_learner:
        return CatchUpStage.FULL
    # A learner that objects to the step must not become a full member at this vote.
    return min(ballot.stage, CatchUpStage.CHECKING) if ballot.objection else ballot.stage


def stages_after(ended: VoteEnded, learners: dict[int, CatchUpStage]) -> dict[int, CatchUpStage]:
    """Return the stages of those in `learners` that are still learners after the vote."""
    sent = {rank: ended.stages[rank] for rank in learners}
    if ended.is_ok:
        return {rank: stage for rank, stage in sent.items() if stage is not CatchUpStage.FULL}
    # The step has aborted, so FULL falls back to CHECKING, the stage just before it.
    return {rank: min(stage, CatchUpStage.CHECKING) for rank, stage in sent.items()}


def expected_stages(
    proposal: Quorum, full_members: set[MemberId], min_replicas: int
) -> dict[int, CatchUpStage]:
    """Guess who will be learners in a proposed quorum. `full_members` are those of the current one.

    The guess holds from the adoption until the new quorum's first collective, which tells for sure.
    """
    staying = sum(map(proposal.is_member, full_members))
    if staying < min_replicas or are_too_many_joiners(len(proposal.members) - staying, staying):
        # No step could commit without the joiners, or they are too many. So they fetch the whole
        # state first, and nobody is a learner (P1).
        return {}
    members = enumerate(proposal.member_ids)
    return {rank: CatchUpStage.ENTERED for rank, member in members if member not in full_members}
