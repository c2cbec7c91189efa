"""Lets a restored tensor share its memory with a module again, as it did at the save.

    if views is None:
        views = list(average.state_dict().values())

A checkpoint keeps which tensors share their memory. But a module copies the tensors that it loads,
so an update through `views` would no longer reach `average`.
"""

import collections
from collections.abc import Mapping
from typing import Any

import torch

from everstep.state.contents.in_place import is_same_tensor
from everstep.state.contents.wrappers import with_own_keys
from everstep.state.inspection.parameter_bytes import plain_tensors
from everstep.state.nested import map_tensors, tensors_in


class Views:
    """Knows where the modules of one load have put their saved tensors."""

    def __init__(self) -> None:
        # Each saved tensor with the module's own, by the address of the saved one's storage.
        self._copies: dict[int, list[tuple[torch.Tensor, torch.Tensor]]]
        self._copies = collections.defaultdict(list)

    def add(self, saved: object, own: object) -> None:
        """Take a saved state dict, and that of the module which loads it."""
        if not (isinstance(saved, Mapping) and isinstance(own, Mapping)):
            return
        for key, tensor in with_own_keys(saved, own).items():
            copy: Any = own.get(key)
            are_tensors = torch.is_tensor(tensor) and torch.is_tensor(copy)
            if are_tensors and tensor.shape == copy.shape and not is_same_tensor(tensor, copy):
                self._copies[_storage_of(tensor)].append((tensor, copy))

    def attached(self, value: object) -> object:
        """Return a saved value whose views of saved tensors are views of the modules' own."""
        if self._copies and any(_storage_of(it) in self._copies for it in tensors_in(value)):
            return map_tensors(self._view_for, value)
        return value

    def _view_for(self, view: torch.Tensor) -> torch.Tensor:
        for saved, own in self._copies.get(_storage_of(view), ()):
            if view.dtype != own.dtype or not view.numel():
                continue
            if is_same_tensor(view, saved) and view.stride() == saved.stride():
                return own.detach()
            offset = int(view.storage_offset() - saved.storage_offset())
            is_plain = type(view) is type(saved) is torch.Tensor and saved.stride() == own.stride()
            if is_plain and 0 <= offset <= _extent_of(saved) - _extent_of(view):
                return own.detach().as_strided(
                    view.shape, view.stride(), own.storage_offset() + offset
                )
        return view


def _storage_of(tensor: torch.Tensor) -> int:
    return next((it.untyped_storage().data_ptr() for it in plain_tensors(tensor)), 0)


def _extent_of(tensor: torch.Tensor) -> int:
    """Return how many elements lie between the tensor's first and last one."""
    return sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
