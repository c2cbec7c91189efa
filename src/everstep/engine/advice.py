"""Warnings for the author of a script: the job goes on, but perhaps not as it was meant to."""

import weakref
from typing import TYPE_CHECKING

from everstep.engine.stepper import StepResult

if TYPE_CHECKING:
    from everstep.engine.engine import Engine

# These say why a step was voted down that the script itself has left open.
SKIPPED = "this step was skipped: a GradScaler found infinities, or step() was never called"
BETWEEN_STEPS = "nothing was to be committed: only manager.allreduce was called"

_OTHER_THAN_CHECKPOINT = (
    "this script and the checkpoint have different settings: %s. The checkpoint's count"
)
_OTHER_THAN_FIRST = (
    "this group was started with other settings than the first: %s. The first group's count for all"
)
_UNDECIDED = (
    "%d backward passes since the last step: until the next one nothing counts, and no group can "
    "join. Step an es.Optimizer, or call manager.should_commit() before you change the weights; "
    "accumulate with no_sync()"
)
_SAME_BATCHES = (
    "all replica groups train on the same batches, so that they learn no more than one would. Draw "
    "them by an es.DistributedSampler, or shuffle with another seed in each group "
    "(`everstep help data`)"
)


class Advice:
    """Writes to the log of one engine."""

    def __init__(self, engine: "Engine") -> None:
        self._engine: Engine = weakref.proxy(engine)
        # Why the last step did not commit.
        self._last_why = ""

    def step_decided(self, decision: StepResult) -> None:
        """Say why a step did not commit, but only once while a loop repeats its mistake."""
        if not decision.committed:
            if decision.why not in (self._last_why, BETWEEN_STEPS):
                self._warn("step %d not committed: %s", decision.step + 1, decision.why)
            self._last_why = decision.why
        elif self._last_why != SKIPPED:
            # That reason is kept, since a loop may skip a step in each of its iterations.
            self._last_why = ""

    def overruled(self, what: str) -> None:
        """Say that the state which was taken over has other settings than this script began with.

        In a job that is under way the settings may well have changed, so nothing is said there.
        """
        if self._engine.live_state.is_from_checkpoint:
            self._warn(_OTHER_THAN_CHECKPOINT, what)
        elif self._engine.batches_committed == 0:
            self._warn(_OTHER_THAN_FIRST, what)

    def undecided(self, passes: int) -> None:
        """Say that the script makes backward passes and no step."""
        self._warn(_UNDECIDED, passes)

    def same_batches(self) -> None:
        """Say on the main rank that all groups compute the same gradients."""
        if self._engine.is_main():
            self._warn(_SAME_BATCHES)

    def _warn(self, text: str, *values: object) -> None:
        self._engine.presence.log.warning(text, *values)
