"""Finds objects of any class with `state_dict()` that change, and that a saved state lacks.

With in-memory checkpoints, a worker warns about these objects, since a resume would reset them.

`state_dict()` may be a collective, or start a loader's workers. So this reads the objects'
attributes instead. Like unsaved_objects.py it serves only warnings, and never raises.
"""

import dataclasses
import itertools
import weakref
from collections.abc import Iterator
from typing import Any, Protocol, runtime_checkable

import torch

from everstep.state.checksums import tensor_checksums
from everstep.state.inspection.parameter_bytes import samples_of
from everstep.state.inspection.saved_values import SavedValues
from everstep.state.inspection.unsaved_objects import ignoring_errors

# Only this much of an attribute's containers is read.
DEPTH_MAX = 2
ITEMS_MAX = 1000


@runtime_checkable
class HasStateDict(Protocol):
    def state_dict(self) -> Any: ...


@dataclasses.dataclass(frozen=True)
class _Watched:
    reference: "weakref.ref[Any]"
    # The attributes that are not saved.
    attributes: frozenset[str]
    # A sample of those attributes' values, from when the watch began.
    reading: object


class StatefulObjects:
    """Detects changes in the unsaved attributes of objects. Use it on the training thread."""

    def __init__(self) -> None:
        self._watched: dict[str, _Watched] = {}

    def watch(self, variable: str, found: object, saved: SavedValues, *, is_held: bool) -> None:
        """Begin to watch `found`, which the script calls `variable`.

        `is_held` says that a saved object refers to it. Only its weights are watched then.
        """
        with ignoring_errors(variable):
            ignored = frozenset(
                name
                for name, value in vars(found).items()
                if _may_hold(saved, name, value) or (is_held and not _has_weights(value))
            )
            watched = frozenset(vars(found)) - ignored
            self._watched[variable] = _Watched(weakref.ref(found), watched, _read(found, watched))

    def take_changed(self) -> dict[str, str]:
        """Return the variable and the class of each changed object, and stop watching those."""
        changed = {}
        watched, self._watched = self._watched, {}
        for variable, each in watched.items():
            if (found := each.reference()) is None:
                continue
            with ignoring_errors(variable):
                if _read(found, each.attributes) == each.reading:
                    self._watched[variable] = each
                else:
                    changed[variable] = type(found).__name__
        return changed


def _may_hold(saved: SavedValues, name: str, value: object) -> bool:
    """Return whether an attribute seems saved: by its tensors, or without any, by its name."""
    tensors = [it for it in _leaves_of(value) if isinstance(it, torch.Tensor)]
    return all(map(saved.may_hold, tensors)) if tensors else name.lstrip("_") in saved.keys


def _has_weights(value: object) -> bool:
    tensors = (it for it in _leaves_of(value) if isinstance(it, torch.Tensor))
    return any(it.is_floating_point() and it.dim() > 1 for it in tensors)


def _read(found: object, names: frozenset[str]) -> object:
    """Return the object's numbers, and a sample of its tensors. This waits for a GPU."""
    attributes = [it for name, it in vars(found).items() if name in names]
    leaves = [leaf for attribute in attributes for leaf in _leaves_of(attribute)]
    samples = samples_of([it for it in leaves if isinstance(it, torch.Tensor)]).values()
    # Numbers are compared as text, because NaN differs from itself.
    numbers = [repr(it) for it in leaves if not isinstance(it, torch.Tensor)]
    return numbers, tensor_checksums({str(index): it for index, it in enumerate(samples)})


def _leaves_of(value: object, depth: int = 0) -> Iterator[object]:
    if isinstance(value, torch.Tensor | int | float):
        yield value
    elif isinstance(value, dict | list | tuple) and depth < DEPTH_MAX:
        items = value.values() if isinstance(value, dict) else value
        for item in itertools.islice(items, ITEMS_MAX):
            yield from _leaves_of(item, depth + 1)
