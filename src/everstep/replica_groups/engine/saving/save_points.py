"""Tells the agent once this process has passed the place where its script saves.

That is known once Everstep or a trainer saves a checkpoint, or the process has run a whole epoch,
including the code at the epoch's end. An error that it raises later does not keep the job from
saving, which matters when the lighthouse decides whether more restarts are useful
(core/lighthouse/no_progress.py).

`machine.kind` describes the loop whose iteration has started last. It `is_epoch` at the start of an
epoch, and stays so throughout if the script iterates its own loader directly.
"""

import math
import time

from everstep.core.loop.machine import LoopMachine
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener, Order
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.live_state import LiveState


class SavePoints(Listener):
    """Follows the checkpoints, and a sampler's `epochs()`."""

    order = Order.REPORTS

    def __init__(
        self, machine: LoopMachine, participant: Participant, live_state: LiveState
    ) -> None:
        self._machine = machine
        self._participant = participant
        self._live_state = live_state
        self._first_step_at = math.inf
        self._has_seen_start = False
        self._has_trained_from_start = False
        self._has_run_whole_epoch = False
        self._has_passed = False

    def step_decided(self, step: DecidedStep) -> None:
        if self._has_run_whole_epoch or not step.result.committed:
            return
        self._has_trained_from_start |= self._has_seen_start
        # Loading a checkpoint sets `saved_at` too, but that comes before the first step.
        self._first_step_at = min(self._first_step_at, time.monotonic())
        saved_at = self._live_state.checkpoints.saved_at
        has_saved = saved_at is not None and saved_at > self._first_step_at
        # A Checkpointer saves in the oldest group, which is not that of a restarted rank 0.
        is_new_save = has_saved or step.result.saves
        # With the script's own loader, the code at the epoch's end cannot be told from the rest.
        if is_new_save and not self._machine.kind.is_epoch:
            self._tell_agent(has_passed=True)

    def batches_end(self) -> None:
        # A checkpoint proves nothing about the code at the epoch's end, which may save as well.
        self._tell_agent(has_passed=self._has_run_whole_epoch)

    def at_boundary(self) -> None:
        """At an epoch's start, tell the agent if this process has run all of an earlier epoch."""
        if not self._machine.kind.is_epoch:
            return
        self._has_seen_start = True
        if self._has_trained_from_start:
            self._has_run_whole_epoch = True
            self._tell_agent(has_passed=True)

    def _tell_agent(self, *, has_passed: bool) -> None:
        if has_passed != self._has_passed and self._participant.is_running:
            self._has_passed = has_passed
            self._participant.session.runtime.steps_file.note(has_passed_save_point=has_passed)
