"""Hashes the values that a converted script has registered, to find those that differ by rank.

A *digest* reads only a sample of a value, and is cheap enough for every step. A *checksum* reads
all of it. rank_values.py compares both between the groups.
"""

import itertools
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import torch
import xxhash

# A digest covers at most this many parts of a value, and as many elements of each array.
READ_MAX = 64
# A checksum covers tensors of any size, but at most this many values, which Python reads singly.
VALUES_MAX = 100_000

# This returns a checksum of flat uint8 tensors, which is the same on every kind of device.
SumOfBytes = Callable[[list[torch.Tensor]], torch.Tensor]

_SCALARS = (type(None), bool, int, float, complex, str, bytes)


class EntryDigest(NamedTuple):
    """A value's hash. Equal hashes prove equality only if `is_whole`: all of it was read."""

    value: int
    is_whole: bool
    # If the digest is not whole, this covers the entire value. It is 0 if it was not computed.
    checksum: int = 0

    def differs_from(self, other: EntryDigest) -> bool:
        have_checksums = bool(self.checksum and other.checksum)
        return self.value != other.value or (have_checksums and self.checksum != other.checksum)


def number_of(text: str) -> int:
    """Return a hash that is positive, fits an int64, and is the same in every process."""
    return xxhash.xxh3_64_intdigest(text.encode(errors="replace")) >> 2 | 1


def digest_of(value: object, *, reads_devices: bool) -> EntryDigest | None:
    """Return a hash of a sample of the value.

    Return None if the sample includes a tensor on a GPU, unless `reads_devices` allows waiting for
    the GPU.
    """
    texts: list[str] = []
    is_whole = True
    pending: list[Any] = [value]
    while pending and len(texts) < READ_MAX:
        item = pending.pop()
        if isinstance(item, _SCALARS):
            texts.append(repr(item))
        elif isinstance(item, torch.Tensor) or type(item).__module__ == "numpy":
            if isinstance(item, torch.Tensor) and not item.is_cpu and not reads_devices:
                return None
            elements = _first_elements(item)
            texts.append(repr((tuple(item.shape), elements)))
            is_whole &= elements is not None and len(elements) < READ_MAX
        elif isinstance(item, Mapping | list | tuple):
            texts.append(str(len(item)))
            # A history grows at its end.
            members: Iterable[object] = (
                item.items() if isinstance(item, Mapping) else reversed(item)
            )
            pending += itertools.islice(members, READ_MAX)
        else:
            texts.append(type(item).__name__)
            is_whole = False
    return EntryDigest(number_of(" ".join(texts)), is_whole and not pending)


def checksum_of(value: object, sum_of: SumOfBytes) -> int:
    """Return a checksum of the entire value, or 0 if some of it cannot be read."""
    texts: list[str] = []
    pending: list[Any] = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, _SCALARS):
            texts.append(repr(item))
        elif _is_plain_tensor(item):
            data = item.detach().reshape(-1).contiguous()
            total = int(sum_of([data.view(torch.uint8)])) if len(data) else 0
            texts.append(repr((tuple(item.shape), total)))
        elif type(item).__module__ == "numpy":
            texts.append(xxhash.xxh3_64_hexdigest(item.tobytes()))
        elif isinstance(item, Mapping | list | tuple | deque):
            if len(texts) + len(pending) + len(item) > VALUES_MAX:
                return 0
            texts.append(str(len(item)))
            pending += item.items() if isinstance(item, Mapping) else item
        elif isinstance(item, set | frozenset) and len(item) <= VALUES_MAX:
            texts += sorted(map(repr, item))
        else:
            return 0
    return number_of(" ".join(texts))


def _is_plain_tensor(value: Any) -> bool:
    is_tensor = type(value) in (torch.Tensor, torch.nn.Parameter)
    return is_tensor and value.layout is torch.strided and not value.is_meta


def _first_elements(array: Any) -> list[object] | None:
    """Return up to READ_MAX elements, or None for a tensor that is not plain and contiguous."""
    if not isinstance(array, torch.Tensor):
        return list(array.flat[:READ_MAX].tolist())
    if not _is_plain_tensor(array) or not array.is_contiguous():
        return None
    return list(array.detach().view(-1)[:READ_MAX].tolist())
