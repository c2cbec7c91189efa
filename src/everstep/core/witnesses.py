"""Decides whose weights are right when the members' weights differ (rule T4c of docs/protocol.md).

A member is a *witness* once its weights have been found equal to the others'. Until then it only
repeats what its donor had, and the donor may be the one that is wrong.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Sequence


def outvoted(digests: Sequence[Hashable], witnesses: Collection[int]) -> tuple[int, ...] | None:
    """Return the ranks that differ from the majority, or None if there is no majority.

    `digests` stands for each member's weights, by rank. `witnesses` holds ranks.
    """
    holders = Counter(digests)
    votes = Counter(digests[rank] for rank in witnesses)
    if len(votes) == 1:
        # No witness contradicts another, so the copies of their weights cannot outvote any.
        votes = Counter({digest: holders[digest] for digest in votes})
    # Weights that no witness has may stem from one that has died. They get that one's vote.
    for digest in holders:
        votes.setdefault(digest, 1)
    ((common, count),) = votes.most_common(1)
    if 2 * count <= votes.total():
        return None
    return tuple(rank for rank, digest in enumerate(digests) if digest != common)
