"""Finds the former shards of a DTensor that overlap a new one.

The time that this takes grows with the number of those shards, and not with the size of the mesh.
"""

import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple

from everstep.state.contents import tags
from everstep.state.contents.assembly import Ranges, chunk_of, length_of, place_of, slices_of


class Block(NamedTuple):
    """Elements that two shards have in common, by their indices in each shard."""

    # The former shard is at this coordinate of its mesh.
    coordinate: tags.Shape
    in_former: tuple[slice, ...]
    in_new: tuple[slice, ...]


def plan(former: tags.DTensorTag, new: tags.DTensorTag) -> list[Block]:
    """Return the blocks that make up the new shard.

    Of several replicas, the one at the coordinate of `former` is chosen.
    """
    wanted = place_of(new)
    if not all(wanted):
        return []
    whole: tuple[Ranges, ...] = tuple((range(size),) for size in former.shape)
    blocks = []
    for coordinate, place in _overlapping(former, wanted, whole, ()):
        for pairs in itertools.product(*map(_common_slices, place, wanted, strict=True)):
            in_former = tuple(pair[0] for pair in pairs)
            in_new = tuple(pair[1] for pair in pairs)
            blocks.append(Block(coordinate, in_former, in_new))
    return blocks


def _overlapping(
    tag: tags.DTensorTag,
    wanted: tuple[Ranges, ...],
    place: tuple[Ranges, ...],
    coordinate: tags.Shape,
) -> Iterator[tuple[tags.Shape, tuple[Ranges, ...]]]:
    """Complete a coordinate whose dimensions so far select `place`. Yield it with its shard."""
    assert tag.mesh.coordinate is not None
    mesh_dim = len(coordinate)
    if mesh_dim == len(tag.placements):
        yield coordinate, place
        return
    placement = tag.placements[mesh_dim]
    if placement.kind != "shard":
        yield from _overlapping(tag, wanted, place, (*coordinate, tag.mesh.coordinate[mesh_dim]))
        return

    dim = placement.dim
    ranks = tag.mesh.shape[mesh_dim]
    # A strided shard has one chunk of each of several splits.
    factor = placement.split_factor or 1
    splits = [chunk_of(place[dim], factor, it) for it in range(factor)]
    indices: set[int] = set()
    for split in splits:
        size = math.ceil(length_of(split) / ranks)
        for span, _ in _common_slices(split, wanted[dim]):
            indices.update(range(span.start // size, (span.stop - 1) // size + 1))
    for index in sorted(indices):
        narrowed = list(place)
        narrowed[dim] = sum((chunk_of(split, ranks, index) for split in splits), ())
        yield from _overlapping(tag, wanted, tuple(narrowed), (*coordinate, index))


def _common_slices(one: Ranges, other: Ranges) -> Iterator[tuple[slice, slice]]:
    """Yield where each run of common indices lies in the one, and in the other."""
    for (first, in_one), (second, in_other) in itertools.product(slices_of(one), slices_of(other)):
        start = max(first.start, second.start)
        length = min(first.stop, second.stop) - start
        if length > 0:
            at_one = in_one.start + start - first.start
            at_other = in_other.start + start - second.start
            yield slice(at_one, at_one + length), slice(at_other, at_other + length)
