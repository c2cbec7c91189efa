"""Sums up a registered value in one number, cheaply enough for every step."""

import itertools
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
import xxhash

# A digest covers at most this many parts of a value, and as many elements of each array.
READ_MAX = 64

_SCALARS = (type(None), bool, int, float, complex, str, bytes)


class EntryDigest(NamedTuple):
    """Unequal digests prove that two values differ. Equal ones prove the opposite if they are whole."""

    value: int
    is_whole: bool


def number_of(text: str) -> int:
    """Return a hash that is positive, fits an int64, and is the same in every process."""
    return xxhash.xxh3_64_intdigest(text.encode(errors="replace")) >> 2 | 1


def digest_of(value: object, *, reads_devices: bool) -> EntryDigest | None:
    """Return None if the value has a tensor on a GPU, and the host may not wait for that."""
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


def _first_elements(array: Any) -> list[object] | None:
    if not isinstance(array, torch.Tensor):
        return list(array.flat[:READ_MAX].tolist())
    is_plain = type(array) in (torch.Tensor, torch.nn.Parameter) and array.layout is torch.strided
    if not is_plain or array.is_meta or not array.is_contiguous():
        return None
    return list(array.detach().view(-1)[:READ_MAX].tolist())
