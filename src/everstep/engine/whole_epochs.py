"""Tells the agent once this process has run a whole epoch, including the code at the epoch's end.

An error that it raises later does not keep it from saving (core/lighthouse/job_clock.py).
"""

from everstep.core.loop.machine import LoopMachine
from everstep.engine.loop.listeners import DecidedStep, Listener, Order
from everstep.engine.participant import Participant


class WholeEpochs(Listener):
    """Follows `manager.epochs()` and a sampler's `epochs()`."""

    order = Order.REPORTS

    def __init__(self, machine: LoopMachine, participant: Participant) -> None:
        self._machine = machine
        self._participant = participant
        self._has_seen_start = False
        self._has_trained_from_start = False
        self._has_told_agent = False

    def step_decided(self, step: DecidedStep) -> None:
        if step.result.committed and not self._has_trained_from_start:
            # A group that joins at the start of an epoch passes no boundary there.
            is_at_start = self._machine.kind.is_range and not self._machine.position.call
            self._has_trained_from_start = self._has_seen_start or is_at_start

    def at_boundary(self) -> None:
        if self._has_told_agent or not self._machine.kind.is_epoch:
            return
        self._has_seen_start = True
        if self._has_trained_from_start:
            self._has_told_agent = True
            self._participant.session.runtime.steps_file.note(has_run_whole_epoch=True)
