"""Keeps a converted script's rank from continuing without an object that it has not registered.

checks/unregistered_state.py finds such objects, of which an EMA is the usual one. The ranks tell
each other in the step header that they have some. What follows from that depends on the script:

- It resumes from its own checkpoint, which has the objects. All ranks restart (needed_ranks.py).
- It has an es.Checkpointer, which a restart would resume from. So the job's state *carries* the
  objects, by the names of their variables. A rank that rejoins or resumes loads them, and raises
  JobRefused before its first step if it cannot.

Carried objects are not compared between the ranks, since the script has not said that they are equal.
"""

from collections.abc import Mapping
from typing import Any

from everstep.errors import JobRefused
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.reductions.header import NO_FLAGS, Flags
from everstep.replica_groups.engine.state.registry import Part
from everstep.state.inspection.unsaved_objects import ignoring_errors
from everstep.state.layout import check_travels

_FLAGS = Flags.ZERO_HAS_UNREGISTERED | Flags.OTHER_HAS_UNREGISTERED
_KEY = "unregistered_objects"

_LIFT = "To continue without that state, pass min_replicas=1 to es.init_process_group()"
_CANNOT_LOAD = (
    "the job's state includes {variable}, which changes during training and is not registered, but "
    "this rank has no such object to load it into. Create it before the loop, and run the job "
    f"again. {_LIFT}"
)
_ONLY_RANK_ZERO_HAD_IT = (
    "only rank 0 had a module, an optimizer or a scaler that changes during training and is not "
    "registered, so its state is lost. Keep it on all ranks. Or load it from the script's own "
    f"checkpoint, and register it on rank 0. {_LIFT}"
)


class UnregisteredObjects(Listener):
    """Follows one rank's unregistered objects, on its training thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._watch = engine.warnings.unregistered
        self._is_in_group_zero = engine.participant.numbers.job_ranks().group_number == 0
        # Those of _FLAGS that any member has sent.
        self._flags = NO_FLAGS
        # The carried states that this rank has received, until it has arrived at their position.
        # The value is None for an object whose state cannot be sent.
        self._received: dict[str, Mapping[str, object] | None] = {}
        self._loaded: set[str] = set()
        # They are the objects of another kind of rank, which this one is not expected to have.
        self._are_of_other_rank = False

    def are_lost_with(self, *, is_group_zero: bool) -> bool:
        """Return whether such a group is known to have objects that are not registered."""
        own = Flags.ZERO_HAS_UNREGISTERED if is_group_zero else NO_FLAGS
        return bool(self._flags & (own | Flags.OTHER_HAS_UNREGISTERED))

    def step_decided(self, step: DecidedStep) -> None:
        if step.attempt is not None and step.attempt.flags:
            self._flags |= step.attempt.flags & _FLAGS
        if self._watch.found:
            is_zero = self._is_in_group_zero
            own = Flags.ZERO_HAS_UNREGISTERED if is_zero else Flags.OTHER_HAS_UNREGISTERED
            if own not in self._flags:
                self._engine.participant.session.stepper.send_flags(own)

    # ---- the job's state carries the objects

    def state_dict(self) -> dict[str, object]:
        carried = self._received
        if not carried and self._engine.live_state.has_checkpointer:
            carried = {
                variable: _sendable_state(variable, found)
                for variable, reference in list(self._watch.found.items())
                if (found := reference()) is not None and not self._watch.is_registered(found)
            }
        return {
            _KEY: {
                "flags": self._flags.value,
                "is_of_group_zero": self._is_in_group_zero,
                "variables": list(carried),
                "states": list(carried.values()),
            }
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if (saved := state.get(_KEY)) is None:
            return
        live_state = self._engine.live_state
        flags = Flags(saved["flags"])
        # The script may have been edited since a checkpoint.
        if not live_state.is_from_checkpoint:
            self._flags |= flags
        if not live_state.has_checkpointer:
            return
        is_of_other_rank = saved["is_of_group_zero"] != self._is_in_group_zero
        has_only_zero = flags == Flags.ZERO_HAS_UNREGISTERED
        is_lost = is_of_other_rank and has_only_zero and self._is_in_group_zero
        if is_lost and not live_state.registry.own_parts:
            raise JobRefused(_ONLY_RANK_ZERO_HAD_IT)
        self._are_of_other_rank = is_of_other_rank and flags != _FLAGS
        self._received = dict(zip(saved["variables"], saved["states"], strict=True))
        self.objects_restored()

    def objects_restored(self) -> None:
        # The script's lines on its way to the job's position may have changed the objects.
        self._loaded = set()
        self._load()

    def batch_begins(self, _index: int, _length: int) -> None:
        # An object may have its name only within the function that runs an epoch.
        self._load()

    def before_vote(self, _step_kind: str) -> None:
        machine = self._engine.loop.machine
        if not self._received or machine.is_before_position:
            return
        # A replay may create an object, up to its last step.
        if machine.is_replay and machine.offset.steps + 1 < machine.position.offset.steps:
            return
        self._load()
        missing = [it for it in self._received if it not in self._loaded]
        if missing and not self._are_of_other_rank:
            raise JobRefused(_CANNOT_LOAD.format(variable=missing[0]))
        if not machine.is_replay:
            self._received = {}

    def _load(self) -> None:
        """Load each received state whose variable the script has by now."""
        if len(self._loaded) >= len(self._received):
            return
        objects = self._watch.find()
        for variable, state in self._received.items():
            if variable in self._loaded or variable not in objects or state is None:
                continue
            found = objects[variable]
            with ignoring_errors(variable):
                part = Part(variable, found.state_dict, found.load_state_dict, found)
                self._engine.live_state.placement.load(part, dict(state))
                self._loaded.add(variable)
                self._watch.note_found(variable, found)


def _sendable_state(variable: str, found: Any) -> dict[str, object] | None:
    try:
        state = dict(found.state_dict())
        check_travels({variable: state})
    except Exception:
        # The script's class may raise anything. Only a rank that needs this state must stop.
        return None
    return state
