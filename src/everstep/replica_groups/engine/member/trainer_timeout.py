"""Applies a trainer's own timeout while its script is outside of a training step.

Under torchrun, the other ranks wait that long for a main process that evaluates or uploads. While
the script loads a batch, and from its forward pass to the step's end, the hang timeouts that
Everstep has learned from recent steps apply. A timeout that the user has given to Everstep wins in
both cases. A script that has chosen no timeout keeps the learned ones throughout, so that a hang
is noticed early.
"""

import time

from everstep.core.member.replica_state import ReplicaState
from everstep.core.types import SECONDS_MAX
from everstep.monitor.beats import here

# This much time outside of a step is small against every learned timeout.
SHORT_S = 1.0


class TrainerTimeout:
    """Tells the lighthouse and the agent which timeout applies. The Timekeeper calls it."""

    def __init__(self, replica: ReplicaState, timeout_s: float) -> None:
        self._replica = replica
        self._timeout_s = min(timeout_s, SECONDS_MAX)
        self._outside_since: float | None = None
        # The time outside of a step since the last step has ended.
        self._outside_s = 0.0

    def step_ended(self) -> None:
        self._outside_since = None
        self._outside_s = 0.0
        self.leave_step()

    def leave_step(self) -> None:
        # Nobody should wait for a group that is still catching up.
        if self._outside_since is None and not self._replica.is_learner:
            self._outside_since = time.monotonic()
            self._apply(self._timeout_s)

    def enter_step(self) -> None:
        if (since := self._outside_since) is not None:
            self._outside_s += time.monotonic() - since
            self._outside_since = None
        # The timeouts count from the last collective. After a long evaluation a learned timeout
        # would have run out already, so the script's own holds until this step ends.
        if self._outside_s <= max(SHORT_S, self._replica.stopwatch.longest_s):
            self._apply(0.0)

    def _apply(self, seconds: float) -> None:
        # The agent's rank monitor reads the first value, and the lighthouse gets the second.
        here.note_patience(seconds)
        self._replica.patience_s = seconds
