"""Names the modules, optimizers and scalers that change during training and are not registered.

Such an object starts over in a group that restarts, and nothing else may ever show that. Early in
the training the state is saved once (`LiveState.check`). Rank 0 of each group then searches the
script's variables for objects that the saved state lacks. It compares a sample of their values at
steps that double, since an average may begin to move only after a warm-up.

This only warns. It holds no object alive, makes no collective, and never raises.
"""

import contextlib
import dataclasses
import logging
import math
import re
import weakref
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from everstep.collectives.torch_private.modules import is_persistent
from everstep.collectives.torch_private.tracing import untraced
from everstep.engine.divergence.fingerprint import samples_of
from everstep.engine.divergence.parameter_bytes import local_values
from everstep.engine.divergence.weight_digest import digest_of_all
from everstep.engine.participant import Participant
from everstep.engine.state.live_state import LiveState
from everstep.engine.state.saved_values import SavedValues
from everstep.engine.state.script_variables import STATEFUL, find_stateful

NAMED_MAX = 10

_NOT_REGISTERED = (
    "%s (%s) changes during training and is not registered, so it starts over when a group "
    'restarts. Before the loop, on every rank, write manager.register("%s", %s). If the script '
    "rebuilds it before each use, or only rank 0 has it and loads it from the script's checkpoint, "
    "ignore this warning (`everstep help ema`)"
)

log = logging.getLogger("everstep")


@dataclasses.dataclass(frozen=True)
class _Reading:
    """A sample of an object's values. A cast or a move changes the layout, and is no training."""

    layout: object
    values: object


@dataclasses.dataclass(frozen=True)
class _Watched:
    """An object whose state is not saved, or not all of it."""

    variable: str
    reference: "weakref.ref[Any]"
    # The names of its tensors that are saved, or that another watched object has too.
    ignored: frozenset[str]
    reading: _Reading


class UnregisteredState:
    """Watches the objects of one script, on its training thread."""

    def __init__(self, live_state: LiveState, participant: Participant) -> None:
        self._live_state = live_state
        self._parts = live_state.registry.parts
        self._participant = participant
        self._watched: list[_Watched] = []
        self._parts_at_search: set[str] = set()
        self._interval = 0
        # `look` is due when this process has seen that many steps commit.
        self.due_at = math.inf
        # The variables that the job has been warned of. Joiners fetch this with the state.
        self.named: list[str] = []

    @untraced
    def search(self, saved: SavedValues) -> None:
        """Begin to watch the script's objects that the saved state lacks."""
        participant = self._participant
        has_other_groups = max(participant.announced_groups, participant.num_participants()) > 1
        may_lose_state = has_other_groups or self._live_state.has_checkpointer
        if not may_lose_state or participant.group_place()[0] != 0:
            return
        self._parts_at_search = set(self._parts)
        self._watched = []
        taken = self._registered_ids()
        candidates = []
        for variable, found in find_stateful().items():
            with _ignoring_errors(variable):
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
                with _ignoring_errors(variable):
                    reading = _read(found, ignored, set())
                    self._watched.append(_Watched(variable, weakref.ref(found), ignored, reading))
        self._interval = 1
        self._plan_next_look()

    @untraced
    def look(self) -> None:
        """Name the watched objects that have changed since the last look."""
        watched, self._watched = self._watched, []
        later_parts = [it for name, it in self._parts.items() if name not in self._parts_at_search]
        # A function that the script has registered since the search may save any of the objects.
        if all(isinstance(part.owner, STATEFUL) for part in later_parts):
            registered = self._registered_ids()
            for each in watched:
                with _ignoring_errors(each.variable):
                    self._compare(each, registered)
        self._plan_next_look()

    def _compare(self, watched: _Watched, registered: set[int]) -> None:
        """Name the object, or watch it further, unless the script has dropped or registered it."""
        found = watched.reference()
        if found is None or id(found) in registered:
            return
        reading = _read(found, watched.ignored, registered)
        if reading.layout == watched.reading.layout and reading.values != watched.reading.values:
            self._name(watched.variable, type(found).__name__)
        else:
            self._watched.append(dataclasses.replace(watched, reading=reading))

    def _name(self, variable: str, class_name: str) -> None:
        if variable in self.named or len(self.named) >= NAMED_MAX:
            return
        self.named = [*self.named, variable]
        name = re.sub(r"\W+", "_", variable.removeprefix("self.")).strip("_")
        if name in self._parts:
            name += "_2"
        if self._participant.is_main():
            warn = self._participant.session.runtime.log.warning
            warn(_NOT_REGISTERED, variable, class_name, name, variable)

    def _plan_next_look(self) -> None:
        self._interval *= 2
        self.due_at = self._participant.commits + self._interval if self._watched else math.inf

    def _registered_ids(self) -> set[int]:
        """Return the ids of the objects that are registered as such, and those of their tensors."""
        wrapped = self._live_state.registry.wrapped_optimizers.values()
        parts = self._parts | self._live_state.registry.own_parts
        owners = [*(part.owner for part in parts.values()), *(it.inner for it in wrapped)]
        ids = set(map(id, owners))
        for owner in owners:
            with _ignoring_errors(type(owner).__name__):
                ids.update(map(id, _tensors_of(owner).values()))
        return ids


@contextlib.contextmanager
def _ignoring_errors(name: str) -> Iterator[None]:
    try:
        yield
    except Exception:
        # The script's classes may raise anything, and a warning is not worth the job.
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
    """Return the tensors of a module's or an optimizer's state. `state_dict()` may be a collective."""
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
    return _Reading(layout, digest_of_all(samples_of(tensors).values()))
