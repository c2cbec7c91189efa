"""Computes the progress that `everstep status` shows for a loop over `manager.epochs()`.

That includes the epoch, the batch, and an estimate of the job's final step. A rejoining group also
reads the epoch and the batch, to fast-forward its loader (batch_loop.py).
"""

from typing import Any

from everstep.core.loop.position import Position
from everstep.core.messages import LoopProgress
from everstep.replica_groups.engine.member.script_status import ScriptStatus


class Progress:
    """Estimates the steps of an epoch. The estimate does not affect the training."""

    def __init__(self, resumed_epochs: int = 0) -> None:
        # A script that loads its own checkpoint and calls `manager.epochs(3, 10)` does not say how
        # many steps it has made. The job then starts at step 3, as if each earlier epoch had been
        # one step. With 100 steps in an epoch, the status adds 3 * 99 `uncounted_steps`.
        self.resumed_epochs = resumed_epochs
        # The job's step at the start of this epoch, and the steps of the previous one, or 0.
        self._epoch_began_at = 0
        self._steps_per_epoch = 0
        # `batches` is the loader's length. `slow_call` says which call of `manager.enumerate()` in
        # this epoch, counted from 1, has a loader that a rejoining group should fast-forward before
        # it joins. Both are 0 if unknown.
        self.batches = 0
        self.slow_call = 0

    def epoch_begins(self, step: int, *, has_one_ended: bool) -> None:
        if has_one_ended:
            self._steps_per_epoch = step - self._epoch_began_at
        self._epoch_began_at = step
        self.slow_call = 0

    def note_length(self, batches: int) -> None:
        """Note how many batches the loader has, or 0 if that is not known."""
        self.batches = batches

    def note_slow_call(self, call: int) -> None:
        self.slow_call = call

    def show(
        self, status: ScriptStatus, position: Position, step: int, steps_to_replay: int
    ) -> None:
        """Publish the current epoch and batch, and the estimated final step, in `status`.

        `position.number` is the epoch, and `position.call` counts its calls of
        `manager.enumerate()` from 1. `position.ranges` has the bounds of each loop that the job has
        begun, with the current one last. `step` is the job's step.
        """
        steps_per_epoch = self._steps_per_epoch
        # Until an epoch has ended, extrapolate from its first `manager.enumerate()` loop.
        if not steps_per_epoch and position.call == 1:
            steps_per_epoch = round((step - self._epoch_began_at) * self.batches / position.batch)
        epochs = position.ranges[-1].stop
        loop = LoopProgress(
            epoch=position.number,
            epochs=epochs,
            batch=position.batch,
            batches=self.batches,
            uncounted_steps=self.resumed_epochs * max(0, steps_per_epoch - 1),
            resumed_epoch=self.resumed_epochs,
            steps_to_replay=steps_to_replay,
            # A joiner identifies the epoch loop by its `stop`, so that must be unique.
            slow_call=self.slow_call
            if [it.stop for it in position.ranges].count(epochs) == 1
            else 0,
        )
        status.note_loop(loop)
        final_step = self._epoch_began_at + (epochs - position.number) * steps_per_epoch
        status.note_final_step(max(step, final_step) if steps_per_epoch else 0)

    def state(self) -> list[int]:
        return [self.resumed_epochs, self._epoch_began_at, self._steps_per_epoch]

    def load_state(self, state: dict[str, Any], step: int) -> None:
        """`state` is the engine's part. Release 0.4 has saved no progress in it."""
        saved = state.get("progress", (0, step, 0))
        self.resumed_epochs, self._epoch_began_at, self._steps_per_epoch = saved
