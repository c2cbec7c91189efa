"""Triggers the saves of an es.Checkpointer: when one is due, in an emergency, and at the end."""

from collections.abc import Callable
from typing import Any

from everstep.core.loop.machine import LoopMachine
from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener, Listeners
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.saving.last_checkpoint import LastCheckpoint
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.engine.state.registry import Save
from everstep.replica_groups.engine.state.wrapped_modules import WrappedModules

# After this many steps the state is checked once for values that cannot be sent. Optimizers and the
# script's own objects have made their state by then.
CHECK_AFTER_STEPS = 2


class Saves(Listener):
    """Connects the loop's events to the script's Checkpointer.

    Without a Checkpointer it only checks the state, and reports the script's own checkpoints.
    """

    def __init__(
        self,
        participant: Participant,
        live_state: LiveState,
        comparison: Comparison,
        listeners: Listeners,
    ) -> None:
        self._participant = participant
        self._live_state = live_state
        self._comparison = comparison
        self._listeners = listeners
        # The steps that have committed in this session. All ranks of a group count alike.
        self._commits = 0
        self._is_state_checked = False
        # These two are methods of the session's EmergencySaveListener, if it has one.
        self._committed_state: Callable[[], Save | None] = lambda: None
        self._end_emergency_saves: Callable[[], None] = lambda: None

    def session_begins(self) -> None:
        self._commits = 0
        self._is_state_checked = False

    def open(
        self, loop: LoopMachine, modules: WrappedModules, poll_signals: Callable[[], None]
    ) -> None:
        """Find the newest checkpoint, and be ready for emergency saves from now on."""
        participant = self._participant
        checkpoints = self._live_state.checkpoints
        checkpoints.open(*participant.group_place())
        if newest := checkpoints.newest():
            participant.resume_at(newest)
        # `rescuer` writes the emergency saves. An es.Checkpointer has one. There is none if only a
        # trainer's own code can save the state.
        if checkpoints.rescuer is None:
            return
        from everstep.replica_groups.engine.saving.step_listener import EmergencySaveListener

        listener = EmergencySaveListener(
            participant.session.runtime, self._live_state, self._comparison, loop
        )
        self._listeners.add(listener)
        participant.session.at_end.callback(self._listeners.remove, listener)
        self._committed_state = listener.committed_state
        self._end_emergency_saves = listener.close
        listener.start(checkpoints.rescuer, participant.main_rank, modules, poll_signals)

    def close(self) -> None:
        self._end_emergency_saves()
        self._committed_state = lambda: None
        self._end_emergency_saves = lambda: None

    def may_save(self) -> None:
        """Write a checkpoint if one is due.

        Once, early in the training, this also checks that the state can be saved and sent. All
        ranks of a group do so at the same place, since `state_dict()` may be a collective.
        """
        state = self._live_state
        if not self._is_state_checked and self._commits >= CHECK_AFTER_STEPS:
            self._is_state_checked = True
            # Without a lighthouse no group can join, so the state is never sent.
            if self._participant.session.runtime.has_lighthouse or state.has_checkpointer:
                state.check()
        # This is set when a step commits at which a save is due, and only in the first group, which
        # writes the checkpoints.
        if state.checkpoints.is_asked_for:
            with self._participant.session.runtime.copying("checkpoint"):
                state.checkpoints.save(state.save_checked())

    def step_decided(self, step: DecidedStep) -> None:
        result = step.result
        if not result.committed:
            return
        self._commits += 1
        checkpoints = self._live_state.checkpoints
        is_first = self._participant.main_rank.is_first_group
        checkpoints.step_committed(result.step, is_due=result.saves, is_first=is_first)
        self._participant.status.note_checkpoints(
            checkpoints.saved_at, checkpoints.failed_save, checkpoints.expects_save_since
        )

    def last_checkpoint(self, *, must_leave: bool) -> LastCheckpoint:
        """Return the object that writes the checkpoint at the Manager's end.

        Call this while the session runs. A group that must leave may be within its next step.
        """
        participant = self._participant
        return LastCheckpoint(
            participant.known_step(),
            participant.session.runtime,
            self._live_state,
            participant.main_rank,
            participant.session.recovery,
            self._committed_state() if must_leave else None,
        )

    def state_dict(self) -> dict[str, object]:
        return {"since_checkpoint_s": self._live_state.checkpoints.since_due_s}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._live_state.checkpoints.state_replaced(state["since_checkpoint_s"])
