"""Decides whose weights are right when the members' weights differ.

The workers ask this after the checksums in a step's vote have disagreed, to find the groups that
have drifted (rule T9 of docs/internals/protocol.md). A rank here is a group's index in the quorum.

A *newcomer* has lately copied its weights from members that were there before it. All other members
are *veterans*. A newcomer's script may lack state that the others' have, and several newcomers then
go wrong in the same way. So no number of them outvotes the veterans.

If the veterans differ from each other, the *witnesses* vote. Those are the veterans, and the
newcomers whose weights have been found equal to the others'. Until then a newcomer only repeats
what its donor had, and the donor may be the one that is wrong.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Sequence

# Stale state may take this many steps to show. A GradScaler first changes its scale after 2,000.
NEWCOMER_STEPS = 2500


def veterans_among(joined_at: Sequence[int], step: int) -> set[int]:
    """Return the veterans' ranks. `joined_at` has the step at which each rank got its state."""
    latest = max(min(joined_at), step - NEWCOMER_STEPS)
    return {rank for rank, at in enumerate(joined_at) if at <= latest}


def outvoted(
    digests: Sequence[Hashable], veterans: Collection[int], compared: Collection[int]
) -> tuple[int, ...] | None:
    """Return the ranks whose weights are wrong, or None if nobody can tell.

    `digests` stands for each member's weights, by rank. `compared` holds the ranks whose weights
    have been found equal since they got them.
    """
    candidates = {digests[rank] for rank in veterans}
    if len(candidates) == 1:
        (right,) = candidates
    else:
        votes = Counter(digests[rank] for rank in {*veterans, *compared})
        # Weights that no witness has may stem from a witness that has died, so they get one vote.
        for digest in digests:
            votes.setdefault(digest, 1)
        ((right, count),) = votes.most_common(1)
        if 2 * count <= votes.total() or right not in candidates:
            return None
    return tuple(rank for rank, digest in enumerate(digests) if digest != right)
