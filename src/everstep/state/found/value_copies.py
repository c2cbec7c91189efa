"""Copies and compares found values cheaply enough for every step, without waiting for a GPU."""

import collections
from typing import Any, cast

import numpy
import torch

from everstep.state.found.changes import LIST_ITEMS_MAX, Visit
from everstep.state.found.kinds import Kind, values_of
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.nested import map_tensors, shallow_copy
from everstep.torch_private.tensors import writes_to

# A tensor or an array up to this size is copied at once. A larger one is read when it is saved.
SMALL_BYTES_MAX = 64 << 10


def is_shared(visit: Visit, has_weights: bool) -> bool:
    """Return whether `frozen` leaves this value in the script's memory."""
    if visit.kind is Kind.ARRAY:
        return bool(getattr(visit.place.value, "nbytes", 0) > SMALL_BYTES_MAX)
    return has_weights or visit.kind in (Kind.MODULE, Kind.OPTIMIZER)


def frozen(found: Any, *, with_tensors: bool) -> Tagged:
    """Return a found value so that the next iteration does not change it, unless it is large.

    `with_tensors` is for a container whose tensors the loop changes in place.
    """
    value = found.content
    if isinstance(value, torch.Tensor) or (with_tensors and _has_tensors(value)):
        value = map_tensors(_cloned_if_small, value)
    elif not isinstance(value, numpy.ndarray) or value.nbytes <= SMALL_BYTES_MAX:
        value = _nested_copy(value)
    return Tagged(found.tag, value)


def _has_tensors(value: object) -> bool:
    is_container = isinstance(value, list | tuple | dict)
    return is_container and torch.is_tensor(next(iter(values_of(cast(Any, value))), None))


def _cloned_if_small(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().clone() if tensor.nbytes <= SMALL_BYTES_MAX else tensor.detach()


def _nested_copy(value: Any) -> Any:
    """Copy the containers within a value too. Of a long list, only the last items may still change."""
    value = shallow_copy(value)
    is_list = isinstance(value, list)
    if is_list or (isinstance(value, dict) and not SCALARS.issuperset(map(type, value.values()))):
        for key in range(len(value))[-LIST_ITEMS_MAX:] if is_list else value:
            if isinstance(value[key], list | dict | set):
                value[key] = _nested_copy(value[key])
    return value


def is_alike(value: object, old: object) -> bool:
    return type(value) is type(old) or (type(value) in SCALARS and type(old) in SCALARS)


def glance_at(value: Any, *, is_item: bool = False) -> object:
    """Return something that differs if the value has changed, without waiting for a GPU."""
    if type(value) in SCALARS:
        return repr(value)
    if isinstance(value, torch.Tensor):
        return id(value), writes_to(value)
    if isinstance(value, numpy.ndarray) and value.nbytes <= SMALL_BYTES_MAX:
        return value.tobytes()
    if isinstance(value, list | dict | set | collections.deque):
        items = () if is_item or len(value) > LIST_ITEMS_MAX else values_of(value)
        return len(value), [glance_at(it, is_item=True) for it in items]
    return id(value)
