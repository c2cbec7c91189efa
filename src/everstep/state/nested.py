"""Finds and replaces the tensors within dicts, lists, tuples and deques, and keeps their classes."""

import collections
import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any, cast

import torch

from everstep.state.frozen_dict import FrozenDict
from everstep.state.manifest import SCALARS

# With one of these, a subclass of dict decides how it is copied.
_COPY_PROTOCOL = {"__copy__", "__getstate__", "__new__", "__reduce__", "__reduce_ex__", "__slots__"}


def items_of(value: object) -> dict[Any, Any]:
    """Return a container's items by their keys or indices. Any other value has none."""
    if isinstance(value, dict | FrozenDict):
        return dict(value)
    return (
        dict(enumerate(list(value))) if isinstance(value, list | tuple | collections.deque) else {}
    )


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    items = items_of(value).values()
    # A table of numbers may have millions of items.
    if not SCALARS.issuperset(map(type, items)):
        for item in items:
            yield from tensors_in(item)


def shallow_copy[T](value: T) -> T:
    """Return `copy.copy(value)`, even while another thread changes a container."""
    kind = type(value)
    if kind is dict or not issubclass(kind, dict):
        return copy.copy(value)
    base: Any = collections.OrderedDict if issubclass(kind, collections.OrderedDict) else dict
    if any(vars(it).keys() & _COPY_PROTOCOL for it in kind.__mro__ if it not in base.__mro__):
        return copy.copy(value)
    # `copy.copy` would loop over the items in Python.
    copied = base.__new__(kind)
    vars(copied).update(vars(value))
    base.update(copied, list(base.items(value)))
    return cast(T, copied)


def with_items(container: Any, items: Mapping[Any, Any]) -> Any:
    """Return a copy of the container with these items, which have the keys of `items_of`."""
    if isinstance(container, tuple):
        return make_tuple(type(container), items.values())
    if isinstance(container, FrozenDict):
        return FrozenDict.__new__(type(container), {**container, **items})
    changed = shallow_copy(container)
    for key, item in items.items():
        changed[key] = item
    return changed


def map_tensors(function: Callable[[torch.Tensor], torch.Tensor], value: Any) -> Any:
    """Return the value with new containers, and with the function's result for each tensor."""
    if isinstance(value, torch.Tensor):
        return function(value)
    old = items_of(value)
    items = {key: map_tensors(function, item) for key, item in old.items()}
    has_changed = any(item is not old[key] for key, item in items.items())
    is_mutable = isinstance(value, dict | list | collections.deque)
    return with_items(value, items) if has_changed or is_mutable else value


def make_tuple(kind: Any, items: Any) -> Any:
    # The named tuples that are written in C, such as the result of `torch.max`, have this.
    return kind(items) if hasattr(kind, "n_fields") else tuple.__new__(kind, items)
