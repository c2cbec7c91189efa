"""Loads an in-memory checkpoint's values into the script's existing containers and tensors."""

import collections
from collections.abc import MutableMapping, MutableSequence
from typing import Any

import numpy
import torch

from everstep.state.inspection.parameter_bytes import plain_tensors
from everstep.state.layout import as_bytes
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.nested import items_of, make_tuple
from everstep.torch_private.tensors import users_of_memory


def refill(current: Any, saved: Any) -> Any:
    """Return `current` with the saved contents if it can take them, and else `saved`.

    The script may have other references to a dict's lists and tensors, which must see the change.
    """
    return _refill(current, saved, set())


def replace_items(container: Any, current: Any, saved: dict[Any, Any] | list[Any]) -> bool:
    """Give the saved items to a container of any class, or return False if it is immutable.

    `current` has its items now. Equal ones are not written, since a config may be read-only.
    """
    old = dict(enumerate(current)) if isinstance(current, list) else current or {}
    new = refill(dict(old), dict(enumerate(saved)) if isinstance(saved, list) else saved)
    changed = {key: it for key, it in new.items() if key not in old or not _is_same(old[key], it)}
    removed = [key for key in old if key not in new]
    if not isinstance(container, MutableMapping | MutableSequence):
        return container is not None and not changed and not removed
    for key in reversed(removed):
        del container[key]
    for key, item in changed.items():
        if isinstance(container, MutableSequence) and key not in old:
            container.append(item)
        else:
            container[key] = item
    return True


def is_same_tensor(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Return whether the two are views of the same elements."""
    return first.shape == second.shape and _addresses(first) == _addresses(second)


@torch.no_grad()
def overwrite(tensor: torch.Tensor, saved: torch.Tensor) -> None:
    if not is_same_tensor(tensor, saved):
        tensor.copy_(saved)


@torch.no_grad()
def move_back(loaded: Any, saved: Any) -> None:
    """Return the GPU tensors of an object's state to the memory from which it has loaded them.

    state_files.py puts the saved values into the object's own tensors. But its `load_state_dict()`
    may replace those with copies, while a CUDA graph still writes to the old addresses.
    """
    if type(loaded) is Tagged and type(saved) is Tagged:
        move_back(loaded.content, saved.content)
    elif type(loaded) is torch.Tensor and type(saved) is torch.Tensor:
        if loaded.is_cuda and _is_unshared_copy(loaded, saved):
            loaded.data = saved
    else:
        saved_items = items_of(saved)
        for key, item in items_of(loaded).items():
            if type(item) not in SCALARS:
                move_back(item, saved_items.get(key))


def _is_unshared_copy(tensor: torch.Tensor, original: torch.Tensor) -> bool:
    """Return whether the tensor is an exact copy, whose memory no other tensor uses."""
    if {tensor.layout, original.layout} != {torch.strided} or is_same_tensor(tensor, original):
        return False
    forms = {(it.shape, it.stride(), it.dtype, it.device) for it in (tensor, original)}
    is_unshared = users_of_memory(tensor) == users_of_memory(torch.empty(1, device="cpu"))
    return len(forms) == 1 and is_unshared and torch.equal(as_bytes(tensor), as_bytes(original))


def _addresses(tensor: torch.Tensor) -> list[int]:
    return [it.data_ptr() for it in plain_tensors(tensor)]


def _is_same(old: object, new: object) -> bool:
    return old is new or (type(old) is type(new) and type(old) in SCALARS and old == new)


def _refill(current: Any, saved: Any, used: set[int]) -> Any:
    if isinstance(current, torch.Tensor) and isinstance(saved, torch.Tensor):
        # state_files.py has overwritten the tensor already, if it could.
        return current if is_same_tensor(current, saved) else saved
    # `used` has the containers that were refilled already. If the script has one list under two
    # keys, the second key's saved items must not overwrite those of the first.
    if current is saved or id(current) in used:
        return saved
    used.add(id(current))
    if isinstance(current, dict) and isinstance(saved, dict):
        entries = saved
        if not SCALARS.issuperset(map(type, saved.values())):
            entries = {key: _refill(current.get(key), it, used) for key, it in saved.items()}
        current.clear()
        for key, entry in entries.items():
            current[key] = entry
    elif type(current) is not type(saved):
        return saved
    elif isinstance(current, list | tuple | collections.deque):
        olds = () if SCALARS.issuperset(map(type, saved)) else current
        items = [_refill(old, new, used) for old, new in zip(olds, saved, strict=False)]
        items += list(saved)[len(items) :]
        if isinstance(current, tuple):
            return make_tuple(type(current), items)
        current.clear()
        current.extend(items)
    elif isinstance(current, set):
        current.clear()
        current.update(saved)
    elif isinstance(current, numpy.ndarray) and _can_take(current, saved):
        current[...] = saved
    else:
        return saved
    return current


def _can_take(array: Any, saved: Any) -> bool:
    return (array.shape, array.dtype) == (saved.shape, saved.dtype) and array.flags.writeable
