"""Detects a training loop that never lets a restarted group rejoin.

Groups join at a *boundary*: the start of an iteration that follows a step, with no gradients
accumulated. A loop has none if the script prefetches its batches, or leaves gradients over for the
next iteration. The worker then guesses the boundaries from the script's calls (../guesses.py).
"""

from everstep.core.loop.machine import LoopMachine
from everstep.core.member.proposals import JOINER_WAIT_STEPS_MAX
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener, Order
from everstep.replica_groups.engine.reductions.sample_sources import SampleSources

# One iteration may leave gradients over by chance, as the last one of an epoch does.
MISSED_MAX = 2


class MissingBoundaries(Listener):
    """Checks after each vote whether the loop has gone too long without a boundary."""

    order = Order.LOOP

    def __init__(self, loop: LoopMachine, samples: SampleSources) -> None:
        self._loop = loop
        self._samples = samples
        self._commits_since_boundary = 0

    def at_boundary(self) -> None:
        self._commits_since_boundary = 0

    def step_decided(self, step: DecidedStep) -> None:
        loop = self._loop
        # This counts the iterations in a row that have left gradients for the next one.
        has_missed = loop.missed_boundaries >= MISSED_MAX
        if loop.kind.repeats_starts and step.result.committed:
            # A sampler or loader drives this loop, and reports a boundary when the script draws
            # after a step. So a second step with new batches but no boundary shows prefetching.
            # Steps that reuse their batches, as in PPO, have a higher limit.
            self._commits_since_boundary += 1
            most = 1 if self._samples.have_drawn else JOINER_WAIT_STEPS_MAX
            has_missed |= self._commits_since_boundary > most
        if has_missed:
            loop.loop_has_no_boundaries()
