"""Refuses a job that would make no step, and pass another experiment's weights off as its own.

A sweep's second run may find the first one's finished checkpoints. Two things prove that it is
another experiment: edited settings of an optimizer, and another seed that the user has chosen. The
command proves nothing, since it may hold a job's id. With steps left to make, neither is an error.

Only the end of the Manager proves that no step is left, since another loop may follow. But an
export comes earlier. So a job is also refused if the checkpoint is that of a finished job, a loop
has no step left, and the script goes on to save or evaluate its model.

With an es.Checkpointer, only the group that reads the checkpoint can compare. The others get its
result with the state. A trainer's checkpoint has a *record* of the seed and the settings instead.
"""

import sys
from collections.abc import Callable, Mapping
from typing import Any

import torch

from everstep.core.url_logins import without_login
from everstep.errors import JobRefused
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.saving.use_guard import UseGuard
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.settings.worker_environment import copy_of_environment
from everstep.state.chosen_seed import is_chosen
from everstep.state.compared_int import ComparedInt
from everstep.state.optimizer_settings import SETTINGS_SHOWN_MAX, settings_of

_OTHER_EXPERIMENT = (
    "the training in {folder} has no step left after step {step}, and is another experiment: "
    "{why}. Give each experiment its own directory. To use that training's weights anyway, pass "
    "allow_finished=True to {owner}"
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
        self._guard = UseGuard(self._model_is_used)
        # The seed that the user has chosen for this process and for the job, as text, or "".
        self._own_seed = ""
        self._job_seed = ""
        self._why = ""
        # Whether the job that has written the checkpoint has finished there.
        self._was_finished = False
        # A trainer's own record, and that of its checkpoint until a step commits.
        self._own_record: dict[str, str] = {}
        self._loaded_record: Mapping[str, str] = {}
        self._optimizer_count = 0
        # The trainer's checkpoint, and the call that takes `allow_finished` for it.
        self._trainers_folder = ""
        self._owner = "es.Checkpointer"

    # ---- with an es.Checkpointer

    def before_step_begins(self) -> None:
        # A state that is loaded later may replace torch's seed.
        if not self._participant.has_ever_begun and self._live_state.has_checkpointer:
            self._job_seed = self._own_seed = _chosen_seed()

    def note_edited_settings(self, edits: str) -> None:
        """Note how the script's settings differ from those of the checkpoint that it has read."""
        self._why = self._why or edits

    def state_dict(self) -> dict[str, object]:
        return {
            "chosen_seed": self._job_seed,
            "other_experiment": self._why,
            "was_finished": self._was_finished,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        seed = state.get("chosen_seed", "")
        if not self._live_state.is_from_checkpoint:
            self._job_seed = seed
            self._why = state.get("other_experiment", "")
            self._was_finished = state.get("was_finished", False)
            return
        self._job_seed = self._own_seed
        self._why = _differences({"seed": seed}, {"seed": self._own_seed})
        self._was_finished = self._live_state.checkpoints.has_read_finished

    # ---- with a trainer's checkpoints

    def trainer_has_built(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the seed and an optimizer's settings, before a checkpoint replaces them."""
        self._optimizer_count += 1
        prefix = f"optimizer {self._optimizer_count}'s " if self._optimizer_count > 1 else ""
        for name, value in settings_of(optimizer, {}).items():
            self._own_record[prefix + name.replace("initial_lr", "lr")] = value
        self._own_record = {"seed": _chosen_seed()} | self._own_record

    def record(self) -> dict[str, str]:
        """Return the record for a trainer's checkpoint: that of the last step's experiment."""
        return dict(self._loaded_record or self._own_record)

    def trainer_has_loaded(
        self, record: Mapping[str, str], folder: str, *, owner: str, allow_finished: bool
    ) -> None:
        """Compare a checkpoint's record. `owner` names the call that takes `allow_finished`."""
        self._loaded_record = record
        self._trainers_folder = folder
        self._owner = owner
        self._why = "" if allow_finished else _differences(record, self._own_record)
        # A trainer has one loop, so it has finished if that has no step left.
        self._was_finished = True

    # ---- the script's loop

    def step_decided(self, step: DecidedStep) -> None:
        if step.result.committed:
            self._why = ""
            self._loaded_record = {}

    def for_script(self, step: int) -> int:
        """Return the result of `manager.current_step()`, which may be the condition of a loop."""
        if not (self._why and self._was_finished) or self._trainers_folder:
            return step

        def on_bound(bound: object) -> None:
            if isinstance(bound, int | float) and bound == step:
                self.no_step_remains()
            elif isinstance(bound, int | float) and bound > step:
                self._guard.stop()

        compared = ComparedInt(step)
        compared.on_bound = on_bound
        return compared

    def no_step_remains(self) -> None:
        is_known = self._why and self._was_finished and self._participant.is_running
        if is_known and not self._may_have_later_phase():
            self._guard.watch(self._live_state.registry.modules.values())

    def may_save(self) -> None:
        """A step is about to begin, so the script has another loop."""
        self._guard.stop()

    def _model_is_used(self) -> None:
        if error := self.refusal():
            raise error

    def refusal(self) -> JobRefused | None:
        """Return the error for a job that makes no further step, or None if it may end well."""
        self._guard.stop()
        checkpoints = self._live_state.checkpoints
        if not self._why or not (checkpoints.refuses_finished or self._trainers_folder):
            return None
        session = self._participant.session
        # A rerun of the code after the loop has made its steps in an earlier process.
        if session.recovery.held.kept is not None or session.runtime.view().is_departing:
            return None
        return JobRefused(
            _OTHER_EXPERIMENT.format(
                folder=without_login(self._trainers_folder or checkpoints.saves_to),
                step=self._participant.known_step(),
                why=self._why,
                owner=self._owner,
            )
        )


def _chosen_seed() -> str:
    seed = torch.initial_seed()
    return str(seed) if is_chosen(seed, sys.argv, copy_of_environment()) else ""


def _differences(loaded: Mapping[str, str], own: Mapping[str, str]) -> str:
    """Name the values that both records have, and that differ."""
    names = [
        name for name, value in own.items() if value and loaded.get(name) not in (None, "", value)
    ]
    return "; ".join(
        f"its {name} was {loaded[name]}, and is {own[name]}" for name in names[:SETTINGS_SHOWN_MAX]
    )
