"""The numbers that the members exchange in a vote, and what their minimum means.

The vote decides whether a step commits. It is one reduction with MIN over all members. Most values
are sent twice, as x and as -x. That yields both the minimum and the maximum of x: if two members
have x = 5 and x = 7, the results are 5 and -7. So every member learns whether all members sent the
same value.
"""

from collections.abc import Sequence
from typing import NamedTuple

from everstep.core.member.learners import CatchUpStage
from everstep.core.member.moves import VoteCast
from everstep.core.member.replica_events import VoteEnded
from everstep.core.types import QuorumId
from everstep.replica_groups.engine.divergence.comparison import are_equal, extremes

# The vote's name as an operation. Members compare it, and error messages may show it.
END_OF_STEP = "the end of the step"
# A quorum's id has an `epoch`, which grows when the lighthouse restarts, and a serial number `seq`.
# It is sent as one integer: `seq` in this many low bits, and `epoch` above them.
_SEQ_BITS = 32
_SEQ_MASK = (1 << _SEQ_BITS) - 1


class VoteNumbers(NamedTuple):
    """A member's vote, in the order in which it travels."""

    # This is 1 for "ok" and 0 for "no", so a single "no" makes the minimum 0.
    is_ok: int
    # The quorum that the member wants for the next step.
    negated_proposal: int
    proposal: int
    # A digest of the optimizers' settings.
    settings: int
    negated_settings: int
    # A digest of a part of the weights. A member that has no digest fills both fields with a number
    # above any digest, so that the minimum comes from the other members.
    weights: int
    negated_weights: int


def encode_vote(vote: VoteCast, settings: int) -> VoteNumbers:
    """Return what this member sends. `settings` is the digest of its optimizers' settings."""
    proposal = _as_number(vote.proposal)
    weights, negated_weights = extremes(vote.weights)
    return VoteNumbers(
        is_ok=int(vote.is_ok),
        negated_proposal=-proposal,
        proposal=proposal,
        settings=settings,
        negated_settings=-settings,
        weights=weights,
        negated_weights=negated_weights,
    )


def decode_vote(
    quorum_id: QuorumId, minimum: Sequence[int], stages: Sequence[int] = ()
) -> VoteEnded:
    """Return how the vote has ended, from the minimum of all members' numbers.

    `stages` says for each member, by rank, how far it is in fetching the state. It is empty
    unless the quorum has learners.
    """
    least = VoteNumbers._make(minimum)
    are_settings_equal = are_equal(least.settings, least.negated_settings)
    are_weights_equal = are_equal(least.weights, least.negated_weights)
    return VoteEnded(
        quorum_id,
        is_ok=bool(least.is_ok),
        lowest=_as_quorum_id(least.proposal),
        highest=_as_quorum_id(-least.negated_proposal),
        are_equal=are_settings_equal and are_weights_equal,
        stages=tuple(map(CatchUpStage, stages)),
    )


def _as_number(quorum_id: QuorumId) -> int:
    """Return the id as an integer. A newer quorum has a greater one."""
    return (quorum_id.epoch << _SEQ_BITS) | quorum_id.seq


def _as_quorum_id(number: int) -> QuorumId:
    return QuorumId(number >> _SEQ_BITS, number & _SEQ_MASK)
