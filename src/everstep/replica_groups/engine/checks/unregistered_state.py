"""Warns of modules, optimizers and scalers that change during training and are not registered.

Such an object starts over in a group that restarts, and nothing else may ever show that. Early in
the training the state is saved once (`LiveState.check`). Rank 0 of each group then searches the
script's variables for objects that the saved state lacks (`search`). It compares a sample of their
values at intervals that double (`look`), since an average may begin to move only after a warm-up.

A converted script's rank does not rejoin without such state (converted/unregistered_objects.py), so
there the watch is *close*. Every rank looks after each step, as far as a share of the time allows. It
also finds objects that the loop creates, and plain copies of the weights.

This file holds no object alive, and makes no collective.
"""

import math
import re
import time
import weakref
from collections.abc import Callable
from typing import Any

from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.state.inspection.saved_values import SavedValues
from everstep.state.inspection.script_variables import STATEFUL, find_objects
from everstep.state.inspection.unsaved_objects import UnsavedObjects
from everstep.state.inspection.weight_copies import (
    find_objects_and_copies,
    identity_of,
    weak_reference,
)
from everstep.torch_private.tracing import untraced

NAMED_MAX = 10
# A close watch looks after each of so many steps of a process. Later it takes this share of the time.
FIRST_STEPS = 100
SHARE_OF_TIME = 0.002

_NOT_REGISTERED = (
    "%s (%s) changes during training and is not registered, so it starts over when a group "
    'restarts. Before the loop, on every rank, write manager.register("%s", %s). If the script '
    "rebuilds it before each use, or only rank 0 has it and loads it from the script's checkpoint, "
    "ignore this warning (`everstep help ema`)"
)
_NOT_REGISTERED_IF_CLOSE = (
    "%s changes during training and is not registered, so %s. Pass the object that holds it to "
    "manager.register() before the loop, on every rank (`everstep help ema`)"
)
_ALL_RESTART = "the failure of a rank that has it restarts all ranks"
_IS_CARRIED = "only its own state is saved and copied, and no counter that belongs to it"


class UnregisteredState:
    """Watches the objects of one script, on its training thread."""

    def __init__(self, live_state: LiveState, participant: Participant) -> None:
        self._live_state = live_state
        self._parts = live_state.registry.parts
        self._participant = participant
        self._unsaved = UnsavedObjects()
        self._parts_at_search: set[str] = set()
        self._interval = 0
        # `look` is due when this process has seen that many steps commit.
        self.due_at = math.inf
        # The variables that the job has been warned of. Joiners fetch this with the state.
        self.named: list[str] = []
        # This process's changed objects, by their variables.
        self.found: dict[str, Callable[[], Any]] = {}
        self.is_close = False
        # This says whether the job's state has the loop's variables (found_variables.py).
        self.is_searched: Callable[[], bool] = bool
        # For a close watch: what the latest search has seen, by its id, the duration of the latest
        # look, and the earliest time of the next one.
        self._seen: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._look_s = 0.0
        self._may_look_at = -math.inf

    def find(self) -> dict[str, Any]:
        """Return the script's objects that may have state, by their variables."""
        if not self.is_close:
            return find_objects(STATEFUL)
        optimizers = self._live_state.registry.optimizers.values()
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        trained = [it for group in groups for it in group["params"] if it.requires_grad]
        return find_objects_and_copies(trained)

    def note_found(self, variable: str, found: object) -> None:
        self.found[variable] = weak_reference(found)

    def is_registered(self, found: object) -> bool:
        return any(found is it for it in self._registered())

    @untraced
    def search(self, saved: SavedValues) -> None:
        """Begin to watch the script's objects that the saved state lacks."""
        participant = self._participant
        has_other_groups = max(participant.announced_groups, participant.num_participants()) > 1
        may_lose_state = has_other_groups or self._live_state.has_checkpointer
        may_lose_state &= not self.is_searched()
        if not may_lose_state or (participant.group_place()[0] != 0 and not self.is_close):
            return
        self._parts_at_search = set(self._parts)
        objects = self.find()
        self._seen = weakref.WeakValueDictionary(
            {id(it): it for it in map(identity_of, objects.values())}
        )
        self._unsaved.search(objects, saved, self._registered())
        self._interval = 1
        self._plan_next_look()

    def look(self) -> None:
        """Warn of the watched objects that have changed since the previous comparison."""
        if not self.is_close:
            self._compare()
        elif time.monotonic() >= self._may_look_at:
            self._look_closely()

    @untraced
    def _look_closely(self) -> None:
        began = time.monotonic()
        self._compare()
        if any(id(identity_of(it)) not in self._seen for it in self.find().values()):
            # Only a saved state shows whether it includes a new object. This calls `search`.
            self._live_state.check()
        # One slow look says little, since a garbage collection may have run within it.
        earlier_s, self._look_s = self._look_s, time.monotonic() - began
        if self._participant.commits >= FIRST_STEPS:
            self._may_look_at = began + min(earlier_s, self._look_s) / SHARE_OF_TIME

    @untraced
    def _compare(self) -> None:
        later_parts = [it for name, it in self._parts.items() if name not in self._parts_at_search]
        # A function that the script has registered since the search may save any of the objects.
        if all(isinstance(part.owner, STATEFUL) for part in later_parts):
            for variable, found in self._unsaved.take_changed(self._registered()).items():
                self.note_found(variable, found)
                self._name(variable, type(found).__name__)
        else:
            self._unsaved = UnsavedObjects()
            self._seen.clear()
        self._plan_next_look()

    def _name(self, variable: str, class_name: str) -> None:
        """Warn of a variable, unless the job has done so. Only the main rank logs the warning."""
        if variable in self.named or len(self.named) >= NAMED_MAX:
            return
        self.named = [*self.named, variable]
        # The warning suggests this name for `manager.register`.
        name = re.sub(r"\W+", "_", variable.removeprefix("self.")).strip("_")
        if name in self._parts:
            name += "_2"
        if not self._participant.is_main():
            return
        warn = self._participant.session.runtime.log.warning
        if self.is_close:
            has_checkpointer = self._live_state.has_checkpointer
            warn(
                _NOT_REGISTERED_IF_CLOSE,
                variable,
                _IS_CARRIED if has_checkpointer else _ALL_RESTART,
            )
        else:
            warn(_NOT_REGISTERED, variable, class_name, name, variable)

    def _plan_next_look(self) -> None:
        if self.is_close:
            self.due_at = 0
            return
        self._interval *= 2
        due_at = self._participant.commits + self._interval
        self.due_at = due_at if self._unsaved.is_watching else math.inf

    def _registered(self) -> list[object]:
        """Return the objects that the script has registered or wrapped."""
        wrapped = self._live_state.registry.wrapped_optimizers.values()
        parts = self._parts | self._live_state.registry.own_parts
        return [*(part.owner for part in parts.values()), *(it.inner for it in wrapped)]
