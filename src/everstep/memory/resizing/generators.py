"""Gives each rank the states of its random number generators after a resize.

Ranks that must draw the same numbers, as under tensor parallelism, keep doing so, and the others
draw different ones. The script's seeds show which ranks those are.
"""

import collections
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import xxhash

from everstep.memory.nodes.peers import Peers
from everstep.state.random_state import States, state_for_seed


class Hashes(NamedTuple):
    """What one new rank knows of one generator."""

    # This is of the state that the script has given the generator.
    seeded: int
    # This is of the state that the rank's origin has saved.
    saved: int


def resized_states(
    peers: Peers,
    generators: Mapping[str, Any],
    seeded: Sequence[States],
    saved: States,
    in_step: set[str],
    *,
    has_new_mesh: bool,
) -> States:
    """Return the states with which this rank continues. All ranks call this together.

    `seeded` has the generators' states at some moments before the loop, and `saved` those of the
    rank's origin. The generators `in_step` were equal on several former ranks, which were all.
    On a new mesh only the seeds count, since other ranks may now have to draw the same numbers.
    """
    own = {
        name: Hashes(
            seeded=xxhash.xxh3_64_intdigest(b"".join(it.get(name, b"") for it in seeded)),
            saved=xxhash.xxh3_64_intdigest(saved[name]),
        )
        for name in (saved.keys() & generators.keys())
        if has_new_mesh or name not in in_step
    }
    by_rank = peers.all_reduce(
        {peers.rank: own}, lambda one, other: one | other, dict[int, dict[str, Hashes]]
    )
    states = dict(saved)
    for name in own:
        hashes = {rank: it[name] for rank, it in by_rank.items() if name in it}
        if (seed := new_seed(hashes, peers.rank, has_new_mesh=has_new_mesh)) is not None:
            states[name] = state_for_seed(generators[name], seed)
    return states


def new_seed(hashes: Mapping[int, Hashes], rank: int, *, has_new_mesh: bool = False) -> int | None:
    """Return the seed of this rank's generator, or None if it continues from its origin's state."""
    groups = collections.defaultdict(list)
    for each in sorted(hashes):
        groups[hashes[each].seeded].append(each)
    ranks_by_group = list(groups.values())
    if len(groups) == 1 and len({it.saved for it in hashes.values()}) > 1 and not has_new_mesh:
        # The ranks were seeded alike, but have not stayed in step.
        ranks_by_group = [[each] for each in ranks_by_group[0]]

    used = set()
    for ranks in ranks_by_group:
        saved = hashes[ranks[0]].saved
        continues = saved not in used and all(hashes[it].saved == saved for it in ranks)
        if continues:
            used.add(saved)
        if rank in ranks:
            # The script's own seed would repeat the random numbers of the first steps.
            return None if continues else xxhash.xxh32_intdigest(str((saved, ranks[0])).encode())
    raise AssertionError(f"rank {rank} is in no group")
