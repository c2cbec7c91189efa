"""Puts the ranks' shards of a tensor together, without a process group.

`MemoryCheckpointer.read()` needs this to return full tensors in a single process. Each shard was
saved with a *tag* that describes its placement. This file repeats how torch divides a DTensor, so
that reading a checkpoint does not depend on torch's release.
"""

import itertools
import math
from collections.abc import Iterator

import torch

from everstep.state.contents import tags
from everstep.state.contents.in_place import is_same_tensor
from everstep.state.inspection.parameter_bytes import plain_tensors
from everstep.state.layout import as_bytes
from everstep.state.whole_state import Allocate, cannot_merge, empty_tensor

ShardTag = tags.DTensorTag | tags.FlatShardTag
# These are a shard's indices along one dimension of the whole tensor.
Ranges = tuple[range, ...]


def have_equal_bytes(first: torch.Tensor, second: torch.Tensor) -> bool:
    if (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    return is_same_tensor(first, second) or torch.equal(as_bytes(first), as_bytes(second))


class Assembly:
    """A whole tensor, which is filled shard by shard."""

    def __init__(
        self, shape: tags.Shape, dtype: torch.dtype, path: str, allocate: Allocate
    ) -> None:
        self._whole = empty_tensor(allocate, shape, dtype)
        self._path = path
        self._filled: set[tuple[Ranges, ...]] = set()
        self._elements = 0

    def add(self, tag: ShardTag, shard: torch.Tensor, *, must_agree: bool) -> None:
        """Copy the shard, unless an earlier rank has had the same elements.

        In that case, `must_agree` makes this raise ConfigError if their values differ.
        """
        if tag.shape != self._whole.shape:
            raise cannot_merge(self._path, "its shape differs between the ranks")
        if not shard.numel():
            return
        place: tuple[Ranges, ...]
        if isinstance(tag, tags.FlatShardTag):
            whole = self._whole.view(-1)
            place = ((range(tag.start, tag.start + shard.numel()),),)
        else:
            whole = self._whole
            if kinds := {it.kind for it in tag.placements} - {"shard", "replicate"}:
                raise cannot_merge(self._path, f"its placement is {min(kinds)}")
            place = place_of(tag)
        if tuple(map(length_of, place)) != shard.shape:
            raise cannot_merge(self._path, "a shard is not of the size that its placements imply")

        shard = self._dequantized(shard)
        is_new = place not in self._filled
        for block in itertools.product(*map(slices_of, place)):
            target = whole[tuple(in_whole for in_whole, _ in block)]
            source = shard[tuple(in_shard for _, in_shard in block)]
            if is_new:
                target.copy_(source)
                self._elements += source.numel()
            elif must_agree and not have_equal_bytes(target, source):
                raise cannot_merge(self._path, "ranks have different values under this name")
        self._filled.add(place)

    def result(self) -> torch.Tensor:
        if self._elements != self._whole.numel():
            counts = f"{self._elements:,} of its {self._whole.numel():,}"
            raise cannot_merge(self._path, f"the ranks have saved {counts} elements")
        return self._whole

    def _dequantized(self, shard: torch.Tensor) -> torch.Tensor:
        """Return the values of a tensor subclass. Only the class could join its inner tensors."""
        if type(shard) is torch.Tensor:
            return shard
        inner = plain_tensors(shard)
        if [(it.shape, it.dtype) for it in inner] == [(shard.shape, shard.dtype)]:
            return inner[0]
        # torchao's NF4 has its own name for this.
        dequantize = getattr(shard, "get_original_weight", shard.dequantize)
        try:
            return dequantize().to(shard.dtype).reshape(shard.shape)
        except (RuntimeError, TypeError) as error:
            why = f"its shards, of class {type(shard).__name__}, cannot be dequantized"
            raise cannot_merge(self._path, why) from error


def place_of(tag: tags.DTensorTag, coordinate: tags.Shape | None = None) -> tuple[Ranges, ...]:
    """Return the indices of the shard at this coordinate of the mesh, by default the tag's own."""
    place: list[Ranges] = [(range(size),) for size in tag.shape]
    coordinate = coordinate or tag.mesh.coordinate or ()
    for placement, ranks, index in zip(tag.placements, tag.mesh.shape, coordinate, strict=True):
        if placement.kind == "shard":
            # A strided shard has one chunk of each of several splits.
            factor = placement.split_factor or 1
            splits = [chunk_of(place[placement.dim], factor, it) for it in range(factor)]
            place[placement.dim] = sum((chunk_of(it, ranks, index) for it in splits), ())
    return tuple(place)


def length_of(ranges: Ranges) -> int:
    return sum(map(len, ranges))


def chunk_of(ranges: Ranges, chunks: int, index: int) -> Ranges:
    """Divide the indices as `torch.chunk` does. The last chunks may be short or empty."""
    size = math.ceil(length_of(ranges) / chunks)
    start = index * size
    parts = []
    for each in ranges:
        parts.append(each[max(start, 0) : max(start + size, 0)])
        start -= len(each)
    return tuple(filter(None, parts))


def slices_of(ranges: Ranges) -> Iterator[tuple[slice, slice]]:
    """Yield where each range lies in the whole tensor, and in the shard."""
    offset = 0
    for each in ranges:
        yield slice(each.start, each.stop), slice(offset, offset + len(each))
        offset += len(each)
