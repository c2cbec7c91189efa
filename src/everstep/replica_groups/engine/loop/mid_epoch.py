"""Handles a group that cannot rejoin in mid-epoch: it restarts, and waits for the next epoch.

That happens if its loader cannot reach the job's batch, or if its script raises a programming error
in the epoch in which it has rejoined, as for a variable that only batch 0 sets. The process tells
the lighthouse why before it exits. The lighthouse then has the group's next process admitted only
at the start of an epoch (rule T4f of docs/internals/protocol.md).

If the other groups are too few to train, that process is admitted at once and tries again. If it
fails too, the job cannot continue (core/lighthouse/no_progress.py).
"""

import traceback
import zlib
from collections.abc import Callable

from everstep.core.error_kinds import ErrorKind, chain_of, classify_error
from everstep.core.loop.machine import LoopMachine
from everstep.core.member.replica_events import LookForDonor
from everstep.errors import EverstepError, GroupFailed, first_line
from everstep.monitor import agent_notes
from everstep.replica_groups.engine.joining.first_weights import ANSWER_TIMEOUT_S
from everstep.replica_groups.engine.loop.listeners import Listener
from everstep.replica_groups.engine.participant import Participant
from everstep.torch_private.loader_errors import is_from_data_loader

_PROGRAMMING_ERRORS = (ErrorKind.WRONG_VALUE, ErrorKind.PROGRAMMING, ErrorKind.CANNOT_START)
_SCRIPT_RAISED = (
    "its script raised {} after it rejoined mid-epoch. If it needs a variable from an earlier "
    "batch, initialize it before the loop"
)


class CannotEnter(GroupFailed):
    """The group's loader cannot reach the job's batch."""


class MidEpochEntry(Listener):
    """Watches a process from its entry in mid-epoch to the end of that epoch."""

    def __init__(
        self, machine: LoopMachine, participant: Participant, has_loop_ended: Callable[[], bool]
    ) -> None:
        self._machine = machine
        self._participant = participant
        self._has_loop_ended = has_loop_ended
        # The script has missed the first batches of its current epoch.
        self.is_in_partial_epoch = False
        self.has_next_epoch = False
        # The group's previous process has already failed to enter.
        self.is_second_try = False

    def script_ends(self, error: BaseException | None) -> None:
        """If the mid-epoch entry may explain the error, tell the lighthouse and the agent.

        The agent reads `steps_file`. It also keeps the `agent_notes` for later processes.
        """
        if error is None or self._has_loop_ended():
            return
        reason = _reason_to_wait(error)
        if not self.is_in_partial_epoch:
            if reason:
                agent_notes.note_error_of_whole_epoch(_digest_of(error))
            return
        # If the same error was raised in an epoch that ran from its start, it is the script's bug.
        is_known_bug = agent_notes.is_error_of_whole_epoch(_digest_of(error))
        # A storage outage may be over by the next try, so it must not keep a group out for good.
        is_transient = any(isinstance(cause, OSError) for cause in chain_of(error))
        if is_known_bug or (is_transient and not self.has_next_epoch):
            return
        runtime = self._participant.session.runtime
        if reason:
            self._tell_lighthouse(reason)
        if not self.is_second_try:
            # All ranks of the group see the answer, so none of its nodes counts the restart.
            runtime.steps_file.note(waits_for_epoch=bool(runtime.view().donor.waits_for_epoch))
        elif reason and not self._machine.is_between_epochs:
            runtime.steps_file.note(cannot_rejoin=not is_transient)

    def _tell_lighthouse(self, reason: str) -> None:
        """Wait for the answer, so that the reason arrives before the group's next process does."""
        runtime = self._participant.session.runtime
        # The reason travels in a request for a donor. `view.donor` is the lighthouse's latest
        # answer to such a request, and `donors_named` counts the answers.
        answers = runtime.view().donors_named
        runtime.feed(LookForDonor(cannot_enter=reason))
        runtime.wait_until(
            lambda view: view.donors_named > answers and bool(view.donor.waits_for_epoch),
            ANSWER_TIMEOUT_S,
        )


def _reason_to_wait(error: BaseException) -> str:
    """Return why the next process should wait for an epoch, or "" for an unrelated error."""
    if isinstance(error, CannotEnter):
        return str(error)
    if isinstance(error, EverstepError) or is_from_data_loader(error):
        return ""
    is_programming_error = classify_error(error) in _PROGRAMMING_ERRORS
    return _SCRIPT_RAISED.format(describe(error)) if is_programming_error else ""


def _digest_of(error: BaseException) -> str:
    """Identify an exception by its class and the line that has raised it."""
    frames = traceback.extract_tb(error.__traceback__, limit=-1)
    identity = (type(error).__name__, [(frame.filename, frame.lineno) for frame in frames])
    return f"{zlib.crc32(ascii(identity).encode()):08x}"


def describe(error: BaseException) -> str:
    return f"{type(error).__name__} ({first_line(error)})"
