"""Combines the ballots of a replica group's ranks into the one with which the group votes.

A *ballot* is one rank's yes or no to committing a step. The group's rank 0 (leader.py) calls
`group_ballot` once it has the ballots of all ranks.
"""

import hashlib
from collections.abc import Mapping

import msgspec

from everstep.core.member.group_messages import LEADER_RANK
from everstep.core.member.moves import Ballot


def group_ballot(by_rank: Mapping[int, Ballot]) -> Ballot:
    """Return the group's ballot, made from the ballots of all its ranks."""
    ballots = [ballot for _, ballot in sorted(by_rank.items())]
    weight_digests = [ballot.weights for ballot in ballots]
    are_weights_compared = any(digest is not None for digest in weight_digests)
    return msgspec.structs.replace(
        ballots[LEADER_RANK],
        objection=_group_objection(ballots),
        samples=_digest([ballot.samples for ballot in ballots]),
        weights=_combined_digest(weight_digests) if are_weights_compared else None,
        # A learner has copied the state only as far as its slowest rank has.
        stage=min(ballot.stage for ballot in ballots),
        # This tells whether a joiner wants to read the state of any rank.
        is_asked=any(ballot.is_asked for ballot in ballots),
        # No joiner is admitted after this step if any rank's script has no place for it to enter.
        holds_joiners=any(ballot.holds_joiners for ballot in ballots),
    )


def _group_objection(ballots: list[Ballot]) -> str:
    """Return why the group votes no, or "". The ballots are in rank order."""
    for rank, ballot in enumerate(ballots):
        if ballot.objection:
            return ballot.objection if rank == LEADER_RANK else f"rank {rank}: {ballot.objection}"
    # The ranks must agree on how much data each member has drawn (`shares`), and on the quorum in
    # which the step's first reductions ran (`reduced_in`). Both differences get the same text.
    if len({(ballot.shares, ballot.reduced_in) for ballot in ballots}) > 1:
        return "the ranks of this group contributed different numbers of batches"
    return ""


def _digest(parts: list[bytes]) -> bytes:
    return hashlib.blake2b(b"".join(parts), digest_size=16).digest()


def _combined_digest(weight_digests: list[int | None]) -> int:
    """Combine the ranks' 62-bit digests of their weights into one digest of 62 bits."""
    digest_64_bits = int.from_bytes(_digest([repr(weight_digests).encode()])[:8], "little")
    return digest_64_bits >> 2
