"""Restores how the script has divided its samples, as with a `random_split()` that has no seed.

Otherwise a resumed job would validate on samples that it has trained on. A *split* consists of the
script's Subsets of all datasets of one length, since training and validation often have separate
datasets that differ only in their transforms.

Indices take 4 bytes per sample in each rank's part of each checkpoint. So a large split that all
ranks have drawn alike, which shows a seed, is only compared.
"""

import collections
import weakref
from collections.abc import Callable, Sequence, Sized
from typing import Any, cast

import msgspec
import numpy
import torch
import xxhash
from torch.utils.data import Subset

from everstep.state.inspection.script_variables import find_objects

# Each save compares this many indices of a Subset with those at the start of the loop.
SAMPLE_SIZE = 16
# A split with more samples is stored only if the ranks do not show that it has a seed,
SMALL_SAMPLES_MAX = 1 << 20
# and never if it has more than these.
STORED_SAMPLES_MAX = 1 << 28

# A checksum of each large split, by its dataset's length.
Checksums = dict[int, int]


class Split(msgspec.Struct, frozen=True):
    """The indices of a split's Subsets, the largest first. This is a stored format."""

    dataset_length: int
    indices: list[bytes]
    # A split without stored indices has its sizes, and a checksum of some indices.
    sizes: list[int] = []
    checksum: int = 0


class Splits:
    """The Subsets that the script has when its loop begins."""

    def __init__(self) -> None:
        self._records: list[tuple[Split, list[_Mark]]] = []
        # These Subsets divide their dataset differently than the saved ones, which have no indices.
        self.unrestorable: list[str] = []

    def begin(
        self, saved: Sequence[Split], common: Callable[[Checksums], Checksums] = lambda _: {}
    ) -> list[str]:
        """Restore each split that has the same samples and sizes. Name the changed Subsets.

        `common` returns those of its argument's items that all of several ranks have.
        """
        by_length = {it.dataset_length: it for it in saved}
        splits = _find_splits()
        outlines = {length: _outline_of(length, subsets) for length, subsets in splits.items()}
        large = [it for it in outlines.values() if sum(it.sizes) > SMALL_SAMPLES_MAX]
        seeded = common({it.dataset_length: it.checksum for it in large})
        changed: list[str] = []
        for length, subsets in splits.items():
            split = outlines[length]
            former = by_length.get(length, split)
            is_complete = sum(split.sizes) == length and former.sizes == split.sizes
            if is_complete and former.checksum != split.checksum:
                self.unrestorable += subsets
            is_restored = _restore(list(subsets.values()), former)
            if is_restored:
                changed += subsets
            if is_restored or (length not in seeded and sum(split.sizes) <= STORED_SAMPLES_MAX):
                split = Split(
                    length, [_indices_of(it, length).tobytes() for it in subsets.values()]
                )
            self._records.append((split, list(map(_Mark, subsets.values()))))
        return changed

    def record(self) -> list[Split]:
        """Return the splits to save. One that the loop draws anew is left to the script."""
        self._records = [it for it in self._records if all(mark.holds() for mark in it[1])]
        return [split for split, _ in self._records]


class _Mark:
    """Notices that the script has dropped a Subset, or has given it other indices."""

    def __init__(self, subset: Subset[Any]) -> None:
        self._subset = weakref.ref(subset)
        self._sample = self._take_sample()

    def holds(self) -> bool:
        return self._take_sample() == self._sample

    def _take_sample(self) -> list[int] | None:
        if (subset := self._subset()) is None:
            return None
        return _sample_of(subset)


def _sample_of(subset: Subset[Any]) -> list[int]:
    stride = len(subset.indices) // SAMPLE_SIZE + 1
    return [len(subset.indices), *map(int, subset.indices[::stride])]


def _outline_of(length: int, subsets: dict[str, Subset[Any]]) -> Split:
    """Describe a split without its indices."""
    samples = repr([_sample_of(it) for it in subsets.values()])
    sizes = [len(it.indices) for it in subsets.values()]
    return Split(length, [], sizes, xxhash.xxh3_64_intdigest(samples.encode()))


def _restore(subsets: list[Subset[Any]], saved: Split) -> bool:
    """Give the Subsets the saved indices, if those divide the same samples differently."""
    length = saved.dataset_length
    former = [numpy.frombuffer(it, _type_for(length)) for it in saved.indices]
    if not (
        former and _is_divided_differently(former, [_indices_of(it, length) for it in subsets])
    ):
        return False
    for subset, indices in zip(subsets, former, strict=True):
        _assign(subset, indices.tolist())
    return True


def _find_splits() -> dict[int, dict[str, Subset[Any]]]:
    """Return the Subsets by their dataset's length and by name, the largest first."""
    splits: dict[int, dict[str, Subset[Any]]] = collections.defaultdict(dict)
    subsets = find_objects((Subset,))
    found = {name: it for name, it in subsets.items() if _may_be_drawn(it)}
    for name in sorted(found, key=lambda name: (-len(found[name].indices), name)):
        splits[len(cast(Sized, found[name].dataset))][name] = found[name]
    return splits


def _may_be_drawn(subset: Subset[Any]) -> bool:
    """Return whether the Subset has a table of integers. A range is the same at each start."""
    # A subclass may have skipped the constructor.
    indices = vars(subset).get("indices")
    is_table = isinstance(indices, list | tuple | numpy.ndarray | torch.Tensor)
    if not (is_table and isinstance(vars(subset).get("dataset"), Sized)):
        return False
    first: Any = subset.indices[:1]
    values = numpy.asarray(first.tolist() if isinstance(first, torch.Tensor) else first)
    return values.shape == (1,) and values.dtype.kind in "iu"


def _type_for(length: int) -> str:
    return "<i4" if length < 1 << 31 else "<i8"


def _indices_of(subset: Subset[Any], length: int) -> Any:
    indices: Any = subset.indices
    values = indices.tolist() if isinstance(indices, torch.Tensor) else indices
    return numpy.asarray(values, _type_for(length))


def _is_divided_differently(former: list[Any], current: list[Any]) -> bool:
    if list(map(len, former)) != list(map(len, current)):
        return False
    if all(map(numpy.array_equal, former, current, strict=True)):
        return False
    before, now = (numpy.unique(numpy.concatenate(it)) for it in (former, current))
    return numpy.array_equal(before, now)


def _assign(subset: Subset[Any], values: list[int]) -> None:
    """Assign in place, since the script may use the same indices elsewhere."""
    indices: Any = subset.indices
    if isinstance(indices, tuple):
        subset.indices = tuple(values)
    else:
        indices[:] = indices.new_tensor(values) if isinstance(indices, torch.Tensor) else values
