"""Lets a native loop resume from what a converted script or `manager.epochs()` has stored.

Releases 0.4 to 0.10 had those loops. docs/internals/checkpoint-format.md describes their entries in
the engine's part of the state. Such a checkpoint lacks some parts that the ported script has:

- The script had a sampler of its own, so the checkpoint has its epoch, but not its samples.
- Only rank 0 had registered an object, or no rank had. The object's state is then within the
  engine's part, in a second folder `everstep-final-*-rank0-only`, or nowhere.

`upgrade` returns the state that the ported script would have saved.
"""

import dataclasses
import logging
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from everstep.replica_groups.checkpoints.reading import Checkpoint
from everstep.replica_groups.engine.loop.listeners import Listener
from everstep.replica_groups.engine.state.live_state import ENGINE_PART
from everstep.replica_groups.engine.state.registry import Registry
from everstep.state.inspection.saved_values import SavedValues
from everstep.state.inspection.script_variables import STATEFUL, find_objects
from everstep.state.inspection.unsaved_objects import UnsavedObjects
from everstep.state.manifest import build
from everstep.storage.file_system import RETRY_S, Storage

# This is a key in the engine's part of the state.
_UNREGISTERED = "unregistered_objects"

_CONTINUES_IN_EPOCH = "the job continues in epoch %d, where manager.epochs() has saved it"
_REPEATS_EPOCH = (
    "the checkpoint does not say which samples of epoch %d were trained on, so that epoch's data "
    "is repeated from its beginning. The job makes that many more steps"
)
_CONTINUES_AT_ITERATION = "the job continues at step %d, the iteration of its converted loop"
_REPEATS_DATA = "the checkpoint has no position for %r, which reads its data from the beginning"
_NOT_SAVED = "the checkpoint has no state for %r, which keeps the value that the script gave it"
_NOT_LOADED = (
    "the checkpoint has a state for %r, but the script has no such object, so later checkpoints "
    "will lack it. To load it, pass the object to manager.register() under that name"
)
_OF_OTHER_RANK = (
    "group %d has saved this checkpoint, so it lacks the registered values that only rank 0 had "
    "changed, such as its best score. If there is a folder everstep-final-*-rank0-only, put it "
    "beside the checkpoint's, and start again"
)

log = logging.getLogger("everstep")


class _Place(NamedTuple):
    """Where the stored loop was."""

    # This is "epoch" or "step". Release 0.4 has stored neither this nor `stop`.
    unit: str
    stop: int
    # This is the number of the iteration, and whether that had made a step.
    number: int
    has_stepped: bool


def _place_in(state: Mapping[str, Any]) -> _Place | None:
    """Return the place of a converted script's loop or of `manager.epochs()`, or else None."""
    engine_part = state.get(ENGINE_PART, {})
    place = engine_part.get("place", {})
    if place.get("ranges"):
        unit, _, _, stop = place["ranges"][-1]
        return _Place(unit, stop, place["number"], bool(place.get("batch") or place["offset"][0]))
    loops, number, steps = engine_part.get("range") or (0, 0, 0)
    return _Place("", 0, number, steps > 0) if loops and not place else None


def parts_to_fit(
    checkpoint: Checkpoint, rank: int, script_state: Mapping[str, object]
) -> Mapping[str, object]:
    """Return the script's parts that the checkpoint must have. Usually those are all."""
    saved = build(checkpoint.manifest(rank))
    if _place_in(saved) is None:
        return script_state
    return {name: part for name, part in script_state.items() if name in saved}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Port:
    """The script that resumes, on one of its ranks."""

    state: Mapping[str, Any]
    registry: Registry
    # The names of its samplers and loaders.
    sources: Collection[str]
    # The end of its `manager.steps()`, or 0 if it has not called that.
    final_step: int
    # Only one rank of the group logs.
    logs: bool

    def warn(self, text: str, *values: object) -> None:
        if self.logs:
            log.warning(text, *values)


def upgrade(
    checkpoint: Checkpoint, step: int, state: dict[str, Any], port: Port
) -> tuple[int, dict[str, Any]]:
    """Return the step at which the job continues, and its state. Most checkpoints need no change."""
    place = _place_in(state)
    if place is None:
        return step, state
    # This part has the digest of the script's setup, and its ranks' random number generators.
    state.pop("world", None)
    state[ENGINE_PART]["place"] = {}
    _add_objects(state, _objects_of_rank_zero(checkpoint, state, port), port)
    counts_epochs = place.unit == "epoch" if place.unit else not port.final_step
    if counts_epochs:
        port.warn(_CONTINUES_IN_EPOCH, place.number)
    elif port.final_step in (0, place.stop) or not place.stop:
        # The loop has counted iterations, whether they committed or not. A port with another end
        # counts something else, such as the updates of an accumulation.
        step = max(step, place.number + place.has_stepped)
        port.warn(_CONTINUES_AT_ITERATION, step)
    for name in [it for it in port.state if it not in state]:
        own = state[name] = port.state[name]
        # Only an es.DistributedSampler has a cursor, which counts the samples of all epochs.
        if name in port.sources and counts_epochs and "cursor" in own:
            state[name] = own | {"cursor": place.number * own["length"]}
            if place.has_stepped:
                port.warn(_REPEATS_EPOCH, place.number)
        else:
            port.warn(_REPEATS_DATA if name in port.sources else _NOT_SAVED, name)
    return step, state


def _objects_of_rank_zero(
    checkpoint: Checkpoint, state: Mapping[str, Any], port: Port
) -> dict[str, Any]:
    """Return the states that are not among the parts, by their registered names or variables."""
    engine_part = state[ENGINE_PART]
    objects: dict[str, Any] = _unregistered_in(engine_part) | engine_part.get("own_parts", {})
    if (second := _second_folder(checkpoint)) is not None:
        objects |= second.load(0, {})
    elif (group := engine_part.get("rank_values_of")) and any(engine_part["rank_values"][1:]):
        port.warn(_OF_OTHER_RANK, group)
    # The state of an object that could not be sent is None.
    return {name: it for name, it in objects.items() if it is not None}


def _second_folder(checkpoint: Checkpoint) -> Checkpoint | None:
    """Return rank 0's part of a final state. Its folder has a time of its own in its name."""
    step_folder = Path(checkpoint.url)
    proof = checkpoint.proof
    if proof is None or not proof.is_kept or not step_folder.is_dir():
        return None
    for folder in sorted(step_folder.parent.parent.glob("everstep-final*-rank0-only")):
        storage = Storage(folder, RETRY_S, makes_root=False).open()
        other = Checkpoint(storage, step_folder.name, storage.list(step_folder.name))
        if other.is_complete and other.proof is not None and other.proof.history == proof.history:
            return other
    return None


def _add_objects(state: dict[str, Any], objects: Mapping[str, Any], port: Port) -> None:
    """Make each state that of the part with its name or its variable, if there is one."""
    unregistered = {}
    variables = find_objects(STATEFUL) if objects else {}
    names = {id(part.owner): name for name, part in port.registry.parts.items()}
    for name, saved in objects.items():
        if name in port.state:
            state[name] = saved
        elif name not in variables:
            port.warn(_NOT_LOADED, name)
        elif id(variables[name]) in names:
            state[names[id(variables[name])]] = saved
        else:
            unregistered[name] = saved
    state[ENGINE_PART] |= _entry_for(unregistered)


def _unregistered_in(engine_part: Mapping[str, Any]) -> dict[str, Any]:
    entry = engine_part.get(_UNREGISTERED, {})
    return dict(zip(entry.get("variables", ()), entry.get("states", ()), strict=True))


def _entry_for(states: Mapping[str, Any]) -> dict[str, object]:
    return {_UNREGISTERED: {"variables": list(states), "states": list(states.values())}}


class UnregisteredObjects(Listener):
    """Loads the stored states of objects that the ported script has not registered, in all groups.

    Only one group reads the checkpoint, and the search for the script's variables takes an object
    only once the loop has changed it. So the stored state remains in the job's state until then.
    """

    def __init__(self) -> None:
        self._states: dict[str, Any] = {}
        self._objects = UnsavedObjects()

    def state_dict(self) -> dict[str, object]:
        return _entry_for(self._states) if self._states else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._states = _unregistered_in(state)
        variables = find_objects(STATEFUL) if self._states else {}
        objects = {name: variables[name] for name in self._states if name in variables}
        for name, found in objects.items():
            found.load_state_dict(self._states[name])
        self._objects.search(objects, SavedValues({}, {}), registered=())

    def at_boundary(self) -> None:
        if self._objects.is_watching:
            changed = self._objects.take_changed(registered=())
            self._states = {name: it for name, it in self._states.items() if name not in changed}
