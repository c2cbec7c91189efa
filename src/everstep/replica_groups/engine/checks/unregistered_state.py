"""Warns of modules, optimizers and scalers that change during training and are not registered.

Such an object starts over in a group that restarts, and nothing else may ever show that. Early in
the training the state is saved once (`LiveState.check`). Rank 0 of each group then searches the
script's variables for objects that the saved state lacks (`search`). It compares a sample of their
values at intervals that double (`look`), since an average may begin to move only after a warm-up.

This file holds no object alive, and makes no collective.
"""

import math
import re
from collections.abc import Callable

from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.state.inspection.saved_values import SavedValues
from everstep.state.inspection.script_variables import STATEFUL, find_objects
from everstep.state.inspection.unsaved_objects import UnsavedObjects
from everstep.torch_private.tracing import untraced

NAMED_MAX = 10

_NOT_REGISTERED = (
    "%s (%s) changes during training and is not registered, so it starts over when a group "
    'restarts. Before the loop, on every rank, write manager.register("%s", %s). If the script '
    "rebuilds it before each use, ignore this warning (`everstep help ema`)"
)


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
        # This says whether the job's state has the loop's variables (found_variables.py).
        self.is_searched: Callable[[], bool] = bool

    @untraced
    def search(self, saved: SavedValues) -> None:
        """Begin to watch the script's objects that the saved state lacks."""
        participant = self._participant
        may_lose_state = participant.has_other_groups() or self._live_state.has_checkpointer
        may_lose_state &= not self.is_searched()
        if not may_lose_state or participant.group_place()[0] != 0:
            return
        self._parts_at_search = set(self._parts)
        self._unsaved.search(find_objects(STATEFUL), saved, self._registered())
        self._interval = 1
        self._plan_next_look()

    @untraced
    def look(self) -> None:
        """Warn of the watched objects that have changed since the previous comparison."""
        later_parts = [it for name, it in self._parts.items() if name not in self._parts_at_search]
        # A function that the script has registered since the search may save any of the objects.
        if all(isinstance(part.owner, STATEFUL) for part in later_parts):
            for variable, found in self._unsaved.take_changed(self._registered()).items():
                self._name(variable, type(found).__name__)
        else:
            self._unsaved = UnsavedObjects()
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
        if self._participant.is_main():
            log = self._participant.session.runtime.log
            log.warning(_NOT_REGISTERED, variable, class_name, name, variable)

    def _plan_next_look(self) -> None:
        self._interval *= 2
        due_at = self._participant.commits + self._interval
        self.due_at = due_at if self._unsaved.is_watching else math.inf

    def _registered(self) -> list[object]:
        """Return the objects that the script has registered or wrapped."""
        wrapped = self._live_state.registry.wrapped_optimizers.values()
        return [*(part.owner for part in self._parts.values()), *(it.inner for it in wrapped)]
