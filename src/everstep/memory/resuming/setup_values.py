"""Describes the arrays, tensors and lists that the script's setup has made, such as a split.

A checkpoint does not restore these. So two starts of a training must have made the same ones.
"""

import itertools
import os
import sys
from collections.abc import Iterator
from typing import Any

import numpy
import torch
import xxhash
from torch.utils.data import DataLoader

from everstep.state.inspection.script_variables import find_objects
from everstep.state.objects import Objects

# Only the values that are nearest to the script's variables count.
VALUES_MAX = 500
# A checksum covers so many items of a value's first dimension, and of each further one.
SAMPLE_SIZE = 32
INNER_SAMPLE_SIZE = 2
DEPTH_MAX = 3
# A shorter list of anything but numbers is rather a setting than data.
DATA_ITEMS_MIN = 8

_NUMBERS = (int, float, numpy.number)
# These are the modules and names of the libraries' classes for tables.
_TABLES = (("pandas", "DataFrame"), ("pandas", "Series"), ("datasets.arrow_dataset", "Dataset"))


def find_values(objects: Objects) -> dict[str, Any]:
    """Return the script's values by their names, except for those in the passed objects."""
    tables = (getattr(sys.modules.get(module), name, None) for module, name in _TABLES)
    kinds = (torch.Tensor, numpy.ndarray, list, tuple, *filter(None, tables))
    restored: list[object] = []
    for it in objects.by_name.values():
        if isinstance(it, torch.nn.Module):
            # Megatron's DDP hides the method `buffers` behind a list.
            restored += (*it.parameters(), *torch.nn.Module.buffers(it))
        elif not isinstance(it, DataLoader):
            restored += find_objects(kinds, [it]).values()
    restored_places = set(map(_place_of, restored))
    found = _with_weights(find_objects((*kinds, torch.nn.Module)))
    values = (
        it for it in found if _is_comparable(it[1]) and _place_of(it[1]) not in restored_places
    )
    return dict(itertools.islice(values, VALUES_MAX))


def checksum_of(value: Any) -> int:
    """Return 0 if the value cannot be read."""
    try:
        return xxhash.xxh3_64_intdigest(ascii(_sample_of(value)).encode())
    except Exception:
        # The value may be of any kind, and another thread may be changing it.
        return 0


def is_data(value: Any) -> bool:
    """Return whether this is a larger table of numbers, rather than a time or a list of hosts."""
    if isinstance(value, torch.Tensor):
        return value.numel() >= DATA_ITEMS_MIN
    if isinstance(value, numpy.ndarray):
        return value.size >= DATA_ITEMS_MIN and value.dtype.kind in "biuf"
    is_list = isinstance(value, list | tuple)
    return not is_list or (len(value) >= DATA_ITEMS_MIN and isinstance(value[0], _NUMBERS))


def _with_weights(found: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in found.items():
        if isinstance(value, torch.nn.Module):
            own = (*value.named_parameters(recurse=False), *value.named_buffers(recurse=False))
            yield from ((f"{name}.{key}", it) for key, it in own)
        else:
            yield name, value


def _is_comparable(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return _has_memory(value)
    if isinstance(value, numpy.ndarray):
        # Reading a mapped file would burden a shared file system.
        return not isinstance(value, numpy.memmap)
    if isinstance(value, list | tuple):
        is_plain = type(value) in (list, tuple) and bool(value)
        return is_plain and (len(value) >= DATA_ITEMS_MIN or isinstance(value[0], _NUMBERS))
    return True


def _has_memory(tensor: torch.Tensor) -> bool:
    """Return False for a sharded, sparse or lazy tensor, and for one whose memory FSDP has freed."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and not tensor.is_nested
    has_data = is_plain and tensor.layout is torch.strided and (tensor.is_cpu or tensor.is_cuda)
    return has_data and tensor.untyped_storage().nbytes() > 0


def _place_of(value: object) -> int:
    """Return a number that a tensor shares with its views."""
    is_tensor = isinstance(value, torch.Tensor) and _has_memory(value)
    return value.untyped_storage().data_ptr() if is_tensor else id(value)  # type: ignore[attr-defined]


def _sample_of(value: Any) -> object:
    if isinstance(value, torch.Tensor | numpy.ndarray):
        first = (_every(it, SAMPLE_SIZE) for it in value.shape[:1])
        inner = (_every(it, INNER_SAMPLE_SIZE) for it in value.shape[1:])
        index: Any = (*first, *inner, ...)
        sample = value[index]
        return tuple(value.shape), _plain(sample.flatten().tolist(), items_max=None)
    if isinstance(value, list | tuple):
        return len(value), [_plain(it) for it in value[_every(len(value), SAMPLE_SIZE)]]
    if hasattr(value, "iloc"):
        return _sample_of(value.iloc[_every(len(value), SAMPLE_SIZE)].to_numpy())
    # A dataset of Hugging Face has these indices once it is shuffled or split.
    indices = vars(value).get("_indices")
    return None if indices is None else indices.slice(0, SAMPLE_SIZE).to_pydict()


def _every(length: int, count: int) -> slice:
    return slice(None, None, length // count + 1)


def _plain(item: Any, depth: int = 0, items_max: int | None = DATA_ITEMS_MIN) -> object:
    """Return what shows an item's identity in any process, or None."""
    if isinstance(item, (*_NUMBERS, str, bytes, os.PathLike)):
        return item
    if isinstance(item, dict | list | tuple) and depth < DEPTH_MAX:
        members = item.values() if isinstance(item, dict) else item
        return [_plain(it, depth + 1) for it in itertools.islice(members, items_max)]
    return None
