"""Finds the script's modules, optimizers and scalers that change, and that a saved state lacks.

An example is an EMA model that the script has not registered, and that a resume or a rejoin would
reset. A worker calls `search` to sample the values of such objects, and `take_changed` some steps
later. It keeps no object alive, makes no collective, and never raises.
"""

import contextlib
import dataclasses
import logging
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from everstep.state.checksums import tensor_checksums
from everstep.state.inspection.parameter_bytes import local_values, samples_of
from everstep.state.inspection.saved_values import SavedValues
from everstep.torch_private.modules import is_persistent

log = logging.getLogger("everstep")


@dataclasses.dataclass(frozen=True)
class _Reading:
    """A sample of an object's values. A cast or a move changes `layout`, and is not reported."""

    layout: object
    values: object


@dataclasses.dataclass(frozen=True)
class _Watched:
    """An object whose state is not saved, or not all of it."""

    variable: str
    reference: Callable[[], Any]
    # The names of its tensors that are saved, or that another watched object has too.
    ignored: frozenset[str]
    reading: _Reading


class UnsavedObjects:
    """Detects changes in unsaved modules, optimizers and scalers. Use it on the training thread."""

    def __init__(self) -> None:
        self._watched: list[_Watched] = []

    @property
    def is_watching(self) -> bool:
        return bool(self._watched)

    def search(
        self, objects: Mapping[str, object], saved: SavedValues, registered: Collection[object]
    ) -> None:
        """Begin to watch those of the script's objects that the saved state lacks."""
        self._watched = []
        # The ids of what is registered, and later also of the tensors that are watched already.
        taken = _ids_of(registered)
        candidates = []
        for variable, found in objects.items():
            with ignoring_errors(variable):
                if id(found) not in taken:
                    tensors = _tensors_of(found)
                    unsaved = _unsaved(found, tensors, taken, saved)
                    if unsaved is not None:
                        candidates.append((variable, found, tensors, unsaved))
        # Of modules that lie within each other, take the smallest that has all the unsaved tensors.
        candidates.sort(key=lambda it: (-len(it[3]), len(it[2])))
        for variable, found, tensors, unsaved in candidates:
            own = {name for name in unsaved if id(tensors[name]) not in taken}
            taken.update(id(tensors[name]) for name in own)
            if own or not tensors:
                ignored = frozenset(tensors.keys() - own)
                with ignoring_errors(variable):
                    reading = _read(found, ignored, set())
                    self._watched.append(_Watched(variable, weakref.ref(found), ignored, reading))

    def take_changed(self, registered: Collection[object]) -> dict[str, object]:
        """Return the objects that have changed since the last call, by their variables.

        These are no longer watched, and neither are those that were deleted or registered.
        """
        changed = {}
        ids = _ids_of(registered)
        watched, self._watched = self._watched, []
        for each in watched:
            found = each.reference()
            if found is None or id(found) in ids:
                continue
            with ignoring_errors(each.variable):
                reading = _read(found, each.ignored, ids)
                if reading.layout == each.reading.layout and reading.values != each.reading.values:
                    changed[each.variable] = found
                else:
                    self._watched.append(dataclasses.replace(each, reading=reading))
        return changed


def _ids_of(owners: Collection[object]) -> set[int]:
    """Return the ids of these objects, and those of their tensors."""
    ids = set(map(id, owners))
    for owner in owners:
        with ignoring_errors(type(owner).__name__):
            ids.update(map(id, _tensors_of(owner).values()))
    return ids


@contextlib.contextmanager
def ignoring_errors(name: str) -> Iterator[None]:
    try:
        yield
    except Exception:
        # The script's classes may raise anything, which must not end the job.
        log.debug("cannot tell whether %s changes without being registered", name, exc_info=True)


def _unsaved(
    found: object, tensors: dict[str, Tensor], registered: set[int], saved: SavedValues
) -> list[str] | None:
    """Return the names of the object's tensors that are not saved, or None if it needs no watch."""
    if isinstance(found, torch.amp.GradScaler):
        return [] if found.is_enabled() and found.get_scale() not in saved.floats else None
    unsaved = [
        name for name, it in tensors.items() if id(it) not in registered and not saved.may_hold(it)
    ]
    if isinstance(found, torch.optim.Optimizer):
        # An optimizer is saved as a whole, and gets its tensors only with its first step.
        is_saved = len(unsaved) < len(tensors) if tensors else saved.has_unused_optimizer
        return None if is_saved else unsaved
    return unsaved or None


def _tensors_of(found: object) -> dict[str, Tensor]:
    """Return the tensors of a module's or an optimizer's state.

    This does not call `state_dict()`, which may be a collective.
    """
    tensors: dict[str, Any] = {}
    if isinstance(found, torch.optim.Optimizer):
        for number, state in enumerate(found.state.values()):
            if isinstance(state, dict):
                tensors |= {f"{number}.{key}": value for key, value in state.items()}
    elif isinstance(found, torch.nn.Module):
        for path, layer in found.named_modules():
            tensors.update(layer.named_parameters(path, recurse=False))
            # A frozen teacher in training mode updates BatchNorm's statistics, and never uses them.
            if not vars(layer).get("track_running_stats"):
                for name, buffer in layer.named_buffers(recurse=False):
                    if is_persistent(layer, name):
                        tensors[f"{path}.{name}"] = buffer
    return {name: it for name, it in tensors.items() if isinstance(it, Tensor)}


def _read(found: object, ignored: frozenset[str], registered: set[int]) -> _Reading:
    """Return a sample of the object's values. This waits for a GPU."""
    if isinstance(found, torch.amp.GradScaler):
        return _Reading(layout=None, values=found.state_dict())
    tensors = [
        values
        for name, it in _tensors_of(found).items()
        if name not in ignored and id(it) not in registered
        if (values := local_values(it)) is not None
    ]
    layout = [(it.shape, it.stride(), it.dtype, it.device) for it in tensors]
    samples = {str(kind): sample for kind, sample in samples_of(tensors).items()}
    return _Reading(layout, tensor_checksums(samples))
