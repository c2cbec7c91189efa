"""Restores how the script has divided its samples, as with a `random_split()` that has no seed.

Otherwise a resumed job would validate on samples that it has trained on. A *split* consists of the
script's Subsets of all datasets of one length, since training and validation often have separate
datasets that differ only in their transforms.
"""

import collections
import weakref
from collections.abc import Sequence, Sized
from typing import Any, cast

import msgspec
import numpy
import torch
from torch.utils.data import Subset

from everstep.state.inspection.script_variables import find_objects

# Each save compares this many indices of a Subset with those at the start of the loop.
SAMPLE_SIZE = 16


class Split(msgspec.Struct, frozen=True):
    """The indices of a split's Subsets, the largest first. This is a stored format."""

    dataset_length: int
    indices: list[bytes]


class Splits:
    """The Subsets that the script has when its loop begins."""

    def __init__(self) -> None:
        self._records: list[tuple[Split, list[_Mark]]] = []

    def begin(self, saved: Sequence[Split]) -> list[str]:
        """Restore each split that has the same samples and sizes. Name the changed Subsets."""
        by_length = {it.dataset_length: it for it in saved}
        changed: list[str] = []
        for length, subsets in _find_splits().items():
            dtype = "<i4" if length < 1 << 31 else "<i8"
            current = [_indices_of(it, dtype) for it in subsets.values()]
            stored = by_length[length].indices if length in by_length else []
            former = [numpy.frombuffer(it, dtype) for it in stored]
            if _is_divided_differently(former, current):
                for subset, indices in zip(subsets.values(), former, strict=True):
                    _assign(subset, indices.tolist())
                current = former
                changed += subsets
            split = Split(length, [it.tobytes() for it in current])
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
        stride = len(subset.indices) // SAMPLE_SIZE + 1
        return [len(subset.indices), *map(int, subset.indices[::stride])]


def _find_splits() -> dict[int, dict[str, Subset[Any]]]:
    """Return the Subsets by their dataset's length and by name, the largest first."""
    splits: dict[int, dict[str, Subset[Any]]] = collections.defaultdict(dict)
    subsets = find_objects((Subset,), is_thorough=True)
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


def _indices_of(subset: Subset[Any], dtype: str) -> Any:
    indices: Any = subset.indices
    return numpy.asarray(indices.tolist() if isinstance(indices, torch.Tensor) else indices, dtype)


def _is_divided_differently(former: list[Any], current: list[Any]) -> bool:
    if list(map(len, former)) != list(map(len, current)):
        return False
    if all(map(numpy.array_equal, former, current)):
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
