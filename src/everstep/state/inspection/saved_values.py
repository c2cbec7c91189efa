"""Tells whether a saved state includes a given tensor, scaler or optimizer of the script.

A worker checks this before it warns that the script has forgotten to register an object.

A registered function may return anything, so only its result shows what it saves. Where that is
inconclusive, the answer is yes: a false alarm would teach people to ignore the true ones.
"""

import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from everstep.state.inspection.parameter_bytes import plain_tensors
from everstep.state.manifest import Tagged

# Of a longer list only this many items are looked at. It holds data, and no model.
ITEMS_MAX = 100_000


class SavedValues:
    """A summary of a saved state's contents.

    It keeps no tensor alive. Create it, release the state, and call `state_dropped`. Only then does
    `may_hold` work.
    """

    def __init__(self, state: Mapping[str, object], owners: Mapping[str, object]) -> None:
        """`owners` has the object behind each part of the state."""
        self._tensors: list[tuple[weakref.ref[Any], tuple[int, ...]]] = []
        self._addresses: set[int] = set()
        self._copied_shapes: set[tuple[int, ...]] = set()
        # A scaler is recognized by its scale, and an optimizer that has not stepped by its empty
        # state. Both fields ignore the optimizers and scalers that are registered directly.
        self.floats: set[float] = set()
        self.has_unused_optimizer = False
        for name, part in state.items():
            owner = owners[name]
            may_hold_others = not isinstance(owner, torch.optim.Optimizer | torch.amp.GradScaler)
            for value in _values_in(part):
                if isinstance(value, torch.Tensor):
                    references = map(weakref.ref, _storages_of(value))
                    self._tensors += ((it, tuple(value.shape)) for it in references)
                elif isinstance(shape := getattr(value, "shape", None), tuple) and shape:
                    self._copied_shapes.add(shape)
                elif may_hold_others and isinstance(value, float):
                    self.floats.add(value)
                elif may_hold_others and isinstance(value, Mapping) and "param_groups" in value:
                    self.has_unused_optimizer |= not value.get("state")

    def state_dropped(self) -> None:
        """Tell copies from the script's own tensors: only copies were freed with the state."""
        for reference, shape in self._tensors:
            storage = reference()
            if storage is None:
                self._copied_shapes.add(shape)
            else:
                self._addresses.add(storage.data_ptr())

    def may_hold(self, tensor: torch.Tensor) -> bool:
        """Return whether the state had this tensor's memory, or a copied tensor of its shape."""
        shapes = (tuple(it.shape) for it in (tensor, *plain_tensors(tensor)))
        is_copied = not self._copied_shapes.isdisjoint(shapes)
        return is_copied or any(it.data_ptr() in self._addresses for it in _storages_of(tensor))


def _storages_of(tensor: torch.Tensor) -> list[torch.UntypedStorage]:
    return [it.untyped_storage() for it in plain_tensors(tensor)]


def _values_in(value: object) -> Iterator[object]:
    """Yield the value, and all that is within it."""
    yield value
    if isinstance(value, Mapping):
        items = list(value.values())
    elif isinstance(value, list | tuple):
        items = list(value[:ITEMS_MAX])
    elif isinstance(value, Tagged):
        items = [value.content]
    else:
        return
    for item in items:
        yield from _values_in(item)
