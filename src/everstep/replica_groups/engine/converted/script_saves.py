"""Stops a converted script before it overwrites its own saves with weights of another time.

A script that has saved, and that a restart of all ranks takes back to its start, has not resumed. A
*start* is rank 0's first epoch or step, together with its optimizers' state. The weights cannot tell, since
they may be random. They only prove a resume, if they are those of one of the script's saves.

The rank that saves tells the others in its next step header. So every node keeps a note of the save
with its agent, and the note outlives both the workers and the node that has saved. The agents pass
it on to a run that is queued again (launcher/lasting_saves.py).

A script that rejoins or resumes in a later loop runs the code between its loops again. If it has
saved there before, it is stopped before it does so with the later weights.
"""

import contextlib
import threading
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, NoReturn

import torch

from everstep.errors import ConfigError, JobRefused
from everstep.exit_codes import ExitCode
from everstep.monitor import agent_notes
from everstep.monitor.error_file import is_failure
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.member.emergency_save_need import EmergencySaveNeed
from everstep.replica_groups.engine.reductions.header import Flags
from everstep.settings.worker_environment import has_restart_limit
from everstep.torch_private.save_hooks import before_save

# A digest covers this many values of each of this many tensors.
VALUES_SAMPLED = 16
TENSORS_SAMPLED = 32

_HAS_NOT_RESUMED = (
    "all ranks have restarted, but the script has not resumed: it starts where it started before "
    "its latest save, and would overwrite its checkpoints. Load the newest checkpoint whenever there "
    "is one (`everstep help convert`). To start over all the same, {}pass a number as --max-restarts"
)
_REPEATS_LINES = (
    "rank 0 continues in a later loop of the script, so it runs the code between the loops again, with "
    "the job's current weights. A model that it saves there overwrites that of the earlier stage. "
    "Save it in the last iteration of its loop, or only if the file does not exist"
)
_WOULD_OVERWRITE_STAGE = (
    "the job continues in a later loop of the script, and this rank is about to repeat a save "
    "between the loops, with the later weights. Save there only if the file does not exist, or in "
    "the last iteration of the earlier loop. Then run the job again"
)


class NotResumed(ConfigError):
    """All ranks have restarted, and the script would overwrite its checkpoints."""

    exit_code = ExitCode.DO_NOT_RESTART


class Start(NamedTuple):
    """Digests of the state with which rank 0's script has come to its loop."""

    place: int = 0
    weights: int = 0


class ScriptSaves(Listener):
    """Notices the script's own saves, and keeps the weights if all groups fail."""

    # A script may train several models in a row, each with a Manager and a start of its own.
    _finished_trainings = 0

    def __init__(self, engine: Engine, *, accepts_absence: bool) -> None:
        self._engine = engine
        self._accepts_absence = accepts_absence
        self._machine = engine.loop.machine
        self._session = engine.participant.session
        self._start = Start()
        # Some rank has saved since the start of this history.
        self.has_saved = False
        self._has_saved_after_loop = False
        self._refusal = contextlib.ExitStack()
        self._is_paused = False
        # The script restarts together with all other ranks, so nobody else keeps the state.
        self.restarts_with_all = False

    # ---- the script's setup

    def own_start(self) -> torch.Tensor:
        """Return rank 0's Start, or zeros on another rank."""
        engine = self._engine
        start = Start()
        if engine.participant.numbers.rank() == 0:
            states = (it.state.values() for it in engine.registry.optimizers.values())
            moments = [value for each in states for state in each for value in state.values()]
            numbers = [ScriptSaves._finished_trainings, self._machine.position.number]
            place = _digest([torch.tensor(numbers, device="cpu"), *moments])
            start = Start(place, self._weights_digest())
        return torch.tensor(start, device="cpu")

    def known_of(self, start: torch.Tensor) -> list[bool]:
        """Take rank 0's Start, and return what this node knows of it, for `check_resumed`."""
        self._start = Start(*start.tolist())
        notes = agent_notes.noted_saves()
        return [f"outdated-{self._start.place}" in notes, f"saved-{self._start.weights}" in notes]

    def check_resumed(self, *, is_outdated: bool, has_saved_weights: bool) -> None:
        """Raise ConfigError if a history would begin at a start that a save has left behind."""
        if is_outdated and not has_saved_weights and not has_restart_limit():
            # This makes the agent end the whole job.
            self._engine.after_loop.begins_job = True
            files = " and ".join(agent_notes.origins_of_saves())
            raise NotResumed(_HAS_NOT_RESUMED.format(f"delete {files} or " if files else ""))

    # ---- the code between two loops

    def refuse_repeated_saves(self) -> None:
        """Raise JobRefused from any save until `allow_saves`, if the job has made such a save.

        Otherwise warn, since a save by other means, or by an earlier release, has left no record.
        """
        if self._has_saved_after_loop and not self._accepts_absence:
            self._refusal.callback(before_save(_refuse_save))
        elif self._engine.participant.numbers.rank() == 0:
            self._session.runtime.log.warning(_REPEATS_LINES)

    def allow_saves(self) -> None:
        self._refusal.close()

    # ---- the script's saves

    def note_save(self) -> None:
        """Note that the script saves tensors. Any thread may call this."""
        # A Checkpointer's threads use torch.save too.
        is_ours = self._is_paused or threading.current_thread().name.startswith("everstep-")
        if is_ours or not self._engine.participant.batches_committed:
            return
        flags = Flags.HAS_SAVED
        if self._machine.offset.steps:
            flags |= Flags.HAS_SAVED_AFTER_STEP
        if self._engine.ranges.unit is None:
            flags |= Flags.HAS_SAVED_AFTER_LOOP
        self._session.stepper.send_flags(flags)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the block, which pickles tensors for a collective, and not for a file."""
        was_paused, self._is_paused = self._is_paused, True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def at_boundary(self) -> None:
        stepper = self._session.stepper
        if stepper.flags_to_send & Flags.HAS_SAVED:
            stepper.send_flags(Flags.HAS_SAVED, without=Flags.HAS_SAVED_AFTER_STEP)
            self._note_saved_weights()

    def step_decided(self, step: DecidedStep) -> None:
        if step.attempt is None or not step.attempt.flags:
            return
        self._has_saved_after_loop |= Flags.HAS_SAVED_AFTER_LOOP in step.attempt.flags
        # The optimizer has yet to apply this step, so the weights are still those of the save.
        if Flags.HAS_SAVED in step.attempt.flags:
            self._note_saved_weights()

    def _note_saved_weights(self) -> None:
        self._note_outdated()
        if (weights := self._weights_digest()) != self._start.weights:
            agent_notes.note_save(f"saved-{weights}")

    def _note_outdated(self) -> None:
        if not self.has_saved:
            self.has_saved = True
            agent_notes.note_save(f"outdated-{self._start.place}")

    def state_dict(self) -> dict[str, object]:
        return {
            "script_has_saved": self.has_saved,
            "script_has_saved_after_loop": self._has_saved_after_loop,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._has_saved_after_loop = state.get("script_has_saved_after_loop", False)
        if state.get("script_has_saved") and not self._engine.live_state.is_from_checkpoint:
            self._note_outdated()

    def _weights_digest(self) -> int:
        optimizers = self._engine.registry.optimizers.values()
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        return _digest(it for group in groups for it in group["params"] if it.requires_grad)

    # ---- the script's end

    def script_ends(self, error: BaseException | None) -> None:
        self.allow_saves()
        if error is None:
            ScriptSaves._finished_trainings += 1
        if error is not None and is_failure(error):
            self._keep_weights()
        elif self._session.stepper.flags_to_send & Flags.HAS_SAVED:
            # A script that handles SIGTERM itself saves after its last step.
            self._note_saved_weights()

    def _keep_weights(self) -> None:
        """Hand the state to the agent if all groups fail. It writes `everstep-final-*` if needed."""
        engine = self._engine
        runtime = self._session.runtime
        may_be_stopped = self.has_saved or self.restarts_with_all
        state = engine.live_state
        has_checkpoint = state.has_checkpointer and state.checkpoints.saved_at is not None
        if engine.after_loop.has_loop_ended or not may_be_stopped or has_checkpoint:
            return
        if runtime.group_rank > 0 or not engine.after_loop.final_state.has_agent:
            return
        if self.restarts_with_all:
            is_last_holder = engine.participant.participating_rank() == 0
        else:
            is_last_holder = EmergencySaveNeed(
                runtime, engine.participant.main_rank
            ).may_fail_last()
        if is_last_holder and self._machine.takes_part:
            engine.after_loop.final_state.keep({})


def _refuse_save() -> NoReturn:
    raise JobRefused(_WOULD_OVERWRITE_STAGE)


def _digest(values: Iterable[object]) -> int:
    tensors = [it for it in values if isinstance(it, torch.Tensor) and it.layout is torch.strided]
    sampled = tensors[:: len(tensors) // TENSORS_SAMPLED + 1]
    samples = [tensor.detach().flatten()[:VALUES_SAMPLED].tolist() for tensor in sampled]
    return zlib.crc32(ascii(samples).encode())
