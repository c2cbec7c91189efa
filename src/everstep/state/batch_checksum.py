"""Hashes batches of any class, so that two processes can tell whether they have read the same.

After a restart, that shows whether a loader is back at its saved position.
"""

import contextlib
from collections import UserDict
from collections.abc import Iterator
from types import BuiltinFunctionType, FunctionType
from typing import Any

import torch
import xxhash

from everstep.errors import ConfigError
from everstep.state.packing import pack

# This is the checksum of batches whose contents cannot be read. It matches nothing.
UNKNOWN = 0

# A batch with more values than this probably refers to its whole dataset.
_VALUES_MAX = 1_000_000
_REDUCE_PROTOCOL = 4
_PLAIN_TYPES = (type(None), bool, int, float, complex, str, bytes, set, frozenset)


def checksum_of(batches: list[Any]) -> int:
    """Return a hash of the batches' contents, or UNKNOWN."""
    # Checkpoints store this checksum of plain batches, among which a tokenizer's mappings count.
    batches = [dict(it) if isinstance(it, UserDict) else it for it in batches]
    with contextlib.suppress(ConfigError):
        return xxhash.xxh3_64_intdigest(pack(batches))
    try:
        return xxhash.xxh3_64_intdigest(pack(_plain_values_in(batches)))
    except Exception:
        # The methods of the script's classes may raise anything.
        return UNKNOWN


def _plain_values_in(batches: list[Any]) -> list[object]:
    """List the tensors and plain values in the batches, with the sizes of their containers."""
    values: list[object] = []
    pending: list[Any] = [batches]
    while pending:
        if len(values) + len(pending) > _VALUES_MAX:
            raise ValueError("the batch is too large, or refers to itself")
        item = pending.pop()
        if type(item) in _PLAIN_TYPES or isinstance(item, torch.Tensor):
            values.append(item)
        elif isinstance(item, type | BuiltinFunctionType) or _is_global_function(item):
            values.append(item.__qualname__)
        else:
            members = _members_of(item)
            values.append(len(members))
            pending += members
    return values


def _members_of(item: Any) -> list[object]:
    if type(item) in (list, tuple):
        return list(item)
    if type(item) is dict:
        return list(item.items())
    if isinstance(item, Iterator):
        raise TypeError("an iterator cannot be read without consuming it")
    # The `copy` module takes an object apart in the same way, so these parts are complete.
    parts = item.__reduce_ex__(_REDUCE_PROTOCOL)
    return [list(part) if isinstance(part, Iterator) else part for part in parts]


def _is_global_function(item: object) -> bool:
    """Return whether the item is a function that its name identifies, unlike a closure."""
    return isinstance(item, FunctionType) and "<" not in item.__qualname__
