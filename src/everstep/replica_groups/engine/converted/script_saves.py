"""Stops a converted script that has saved, if a restart of all ranks takes it back to its start.

Such a script has not resumed, and would overwrite its checkpoints with earlier weights. A *start*
is rank 0's first epoch or step, together with its optimizers' state. The weights cannot tell, since
they may be random. They only prove a resume, if they are those of one of the script's saves.

The rank that saves tells the others in its next step header. So every node keeps a note of the save
with its agent, and the note outlives both the workers and the node that has saved.
"""

import contextlib
import threading
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch

from everstep.errors import ConfigError
from everstep.exit_codes import ExitCode
from everstep.monitor import agent_notes
from everstep.monitor.error_file import is_failure
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.member.emergency_save_need import EmergencySaveNeed
from everstep.replica_groups.engine.reductions.header import Flags
from everstep.settings.worker_environment import has_restart_limit

# A digest covers this many values of each of this many tensors.
VALUES_SAMPLED = 16
TENSORS_SAMPLED = 32

_HAS_NOT_RESUMED = (
    "all ranks have restarted, but the script has not resumed: it starts where it started before "
    "its latest save, and would overwrite its checkpoints. Load the newest checkpoint whenever there "
    "is one (`everstep help convert`). To start over all the same, pass a number as --max-restarts"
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

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._machine = engine.loop.machine
        self._session = engine.participant.session
        self._start = Start()
        # Some rank has saved since the start of this history.
        self._has_saved = False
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
            place = _digest([torch.tensor(self._machine.position.number, device="cpu"), *moments])
            start = Start(place, self._weights_digest())
        return torch.tensor(start, device="cpu")

    def known_of(self, start: torch.Tensor) -> list[bool]:
        """Take rank 0's Start, and return what this node knows of it, for `check_resumed`."""
        self._start = Start(*start.tolist())
        return [
            agent_notes.is_fact(f"outdated-{self._start.place}"),
            agent_notes.is_fact(f"saved-{self._start.weights}"),
        ]

    def check_resumed(self, *, is_outdated: bool, has_saved_weights: bool) -> None:
        """Raise ConfigError if a history would begin at a start that a save has left behind."""
        if is_outdated and not has_saved_weights and not has_restart_limit():
            # This makes the agent end the whole job.
            self._engine.after_loop.begins_job = True
            raise NotResumed(_HAS_NOT_RESUMED)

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
        # The optimizer has yet to apply this step, so the weights are still those of the save.
        if step.attempt is not None and step.attempt.flags and step.attempt.flags & Flags.HAS_SAVED:
            self._note_saved_weights()

    def _note_saved_weights(self) -> None:
        self._note_outdated()
        if (weights := self._weights_digest()) != self._start.weights:
            agent_notes.note_fact(f"saved-{weights}")

    def _note_outdated(self) -> None:
        if not self._has_saved:
            self._has_saved = True
            agent_notes.note_fact(f"outdated-{self._start.place}")

    def state_dict(self) -> dict[str, object]:
        return {"script_has_saved": self._has_saved}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state.get("script_has_saved") and not self._engine.live_state.is_from_checkpoint:
            self._note_outdated()

    def _weights_digest(self) -> int:
        optimizers = self._engine.registry.optimizers.values()
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        return _digest(it for group in groups for it in group["params"] if it.requires_grad)

    # ---- a failure

    def script_ends(self, error: BaseException | None) -> None:
        """Hand the state to the agent if all groups fail. It writes `everstep-final-*` if needed."""
        engine = self._engine
        runtime = self._session.runtime
        has_failed_in_loop = (
            error is not None and is_failure(error) and not engine.after_loop.has_loop_ended
        )
        may_be_stopped = self._has_saved or self.restarts_with_all
        if not has_failed_in_loop or not may_be_stopped or engine.live_state.has_checkpointer:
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


def _digest(values: Iterable[object]) -> int:
    tensors = [it for it in values if isinstance(it, torch.Tensor) and it.layout is torch.strided]
    sampled = tensors[:: len(tensors) // TENSORS_SAMPLED + 1]
    samples = [tensor.detach().flatten()[:VALUES_SAMPLED].tolist() for tensor in sampled]
    return zlib.crc32(ascii(samples).encode())
