"""Refuses a job that would make no step, and pass another experiment's weights off as its own.

A sweep's second run may find the first one's finished checkpoints. Two things prove that it is
another experiment: edited settings of an optimizer, and another seed that the user has chosen. The
command proves nothing, since it may hold a job's id. With steps left to make, neither is an error.

Only the group that reads the checkpoint can compare. The others get its result with the state.
"""

import sys
from collections.abc import Callable
from typing import Any

import torch

from everstep.errors import JobRefused
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.settings.worker_environment import copy_of_environment
from everstep.state.chosen_seed import is_chosen
from everstep.storage.locations import without_login

_OTHER_EXPERIMENT = (
    "the training in {folder} has no step left after step {step}, and is another experiment: "
    "{why}. Give each experiment its own directory. To use that training's weights anyway, pass "
    "allow_finished=True to es.Checkpointer"
)


class OtherExperiment(Listener):
    """Holds the proof that the job has resumed from another experiment, until a step commits."""

    def __init__(
        self,
        participant: Participant,
        live_state: LiveState,
        may_have_later_phase: Callable[[], bool],
    ) -> None:
        self._participant = participant
        self._live_state = live_state
        self._may_have_later_phase = may_have_later_phase
        # The seed that the user has chosen for this process and for the job, as text, or "".
        self._own_seed = ""
        self._job_seed = ""
        self._why = ""

    def before_step_begins(self) -> None:
        # A state that is loaded later may replace torch's seed.
        if not self._participant.has_ever_begun and self._live_state.has_checkpointer:
            seed = torch.initial_seed()
            self._own_seed = str(seed) if is_chosen(seed, sys.argv, copy_of_environment()) else ""
            self._job_seed = self._own_seed

    def note_edited_settings(self, edits: str) -> None:
        """Note how the script's settings differ from those of the checkpoint that it has read."""
        self._why = self._why or edits

    def step_decided(self, step: DecidedStep) -> None:
        if step.result.committed:
            self._why = ""

    def no_step_remains(self) -> None:
        if not self._may_have_later_phase() and (error := self.refusal()):
            raise error

    def refusal(self) -> JobRefused | None:
        """Return the error for a job that makes no further step, or None if it may end well."""
        checkpoints = self._live_state.checkpoints
        if not self._why or not checkpoints.refuses_finished:
            return None
        session = self._participant.session
        # A rerun of the code after the loop has made its steps in an earlier process.
        if session.recovery.held.kept is not None or session.runtime.view().is_departing:
            return None
        folder = without_login(checkpoints.saves_to)
        step = self._participant.known_step()
        return JobRefused(_OTHER_EXPERIMENT.format(folder=folder, step=step, why=self._why))

    def state_dict(self) -> dict[str, object]:
        return {"chosen_seed": self._job_seed, "other_experiment": self._why}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        seed = state.get("chosen_seed", "")
        if not self._live_state.is_from_checkpoint:
            self._job_seed = seed
            self._why = state.get("other_experiment", "")
            return
        self._job_seed = self._own_seed
        is_other = bool(seed and self._own_seed) and seed != self._own_seed
        self._why = f"its seed was {seed}, and is {self._own_seed}" if is_other else ""
