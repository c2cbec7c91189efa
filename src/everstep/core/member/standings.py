"""How the members of a quorum tell from their votes who is still copying the state.

A *partial* member follows the steps while it copies the state, and its *standing* says how far it
has got (partial.py). The other members are *whole*. While a quorum has partial members, each member
sends a standing with its vote. Each member's state machine (replica.py) keeps the partial members'
standings in a dict, by their ranks in the quorum.

The standings are ordered: ENTERED < FETCHING < CHECKING < WHOLE. A partial member becomes whole
when it sends WHOLE and the step commits. The rules are P1 and P3 in docs/protocol.md.
"""

from everstep.core.member.moves import Ballot
from everstep.core.member.partial import Standing
from everstep.core.member.replica_events import VoteEnded
from everstep.core.types import MemberId, Quorum


def standing_to_send(ballot: Ballot, *, is_partial: bool) -> Standing:
    """Return the standing that a member sends with its vote."""
    if not is_partial:
        return Standing.WHOLE
    # A partial member that objects to the step must not become whole at this vote.
    return min(ballot.standing, Standing.CHECKING) if ballot.objection else ballot.standing


def standings_after(ended: VoteEnded, partial: dict[int, Standing]) -> dict[int, Standing]:
    """Return the standings of those in `partial` that are still partial after the vote."""
    sent = {rank: ended.standings[rank] for rank in partial}
    if ended.is_ok:
        return {rank: standing for rank, standing in sent.items() if standing is not Standing.WHOLE}
    # The step has aborted, so WHOLE falls back to CHECKING, the standing just before it.
    return {rank: min(standing, Standing.CHECKING) for rank, standing in sent.items()}


def expected_standings(
    proposal: Quorum, whole: set[MemberId], min_replicas: int
) -> dict[int, Standing]:
    """Guess who will be partial in a proposed quorum. `whole` are the members that are whole now.

    The guess holds from the adoption until the new quorum's first collective, which tells for sure.
    """
    staying = sum(map(proposal.is_member, whole))
    if staying < min_replicas:
        # No step could commit without the joiners, so they take over the whole state first, and
        # nobody is partial (P1).
        return {}
    members = enumerate(proposal.member_ids)
    return {rank: Standing.ENTERED for rank, member in members if member not in whole}
