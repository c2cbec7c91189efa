"""Works out what the status shows of a loop over epochs: the epoch, the true step, and the end."""

from typing import Any

from everstep.core.messages import LoopProgress
from everstep.engine.loop.place import Place
from everstep.engine.member.script_status import ScriptStatus


class Progress:
    """Estimates the steps of an epoch. Nothing but the status and joiners' haste depends on it."""

    def __init__(self) -> None:
        # A script that resumes by itself says only its epoch. The job counts one step for each.
        self.resumed_epochs = 0
        # The job's step at the top of this epoch, and the steps of the previous one, or 0.
        self._epoch_began_at = 0
        self._steps_per_epoch = 0
        # These two are as in LoopProgress.
        self.batches = 0
        self.slow_call = 0

    def epoch_begins(self, step: int, *, has_one_ended: bool) -> None:
        if has_one_ended:
            self._steps_per_epoch = step - self._epoch_began_at
        self._epoch_began_at = step
        self.slow_call = 0

    def show(self, status: ScriptStatus, place: Place, step: int, steps_to_replay: int) -> None:
        steps_per_epoch = self._steps_per_epoch
        if not steps_per_epoch and place.call == 1:
            steps_per_epoch = round((step - self._epoch_began_at) * self.batches / place.batch)
        epochs = place.ranges[-1].stop
        loop = LoopProgress(
            epoch=place.number,
            epochs=epochs,
            batch=place.batch,
            batches=self.batches,
            uncounted_steps=self.resumed_epochs * max(0, steps_per_epoch - 1),
            steps_to_replay=steps_to_replay,
            # A joiner knows the loop only by its end.
            slow_call=self.slow_call if [it.stop for it in place.ranges].count(epochs) == 1 else 0,
        )
        status.note_loop(loop)
        final_step = self._epoch_began_at + (epochs - place.number) * steps_per_epoch
        status.note_final_step(max(step, final_step) if steps_per_epoch else 0)

    def state(self) -> list[int]:
        return [self.resumed_epochs, self._epoch_began_at, self._steps_per_epoch]

    def load_state(self, state: dict[str, Any], step: int) -> None:
        """`state` is the engine's part. Release 0.4 has saved no progress in it."""
        saved = state.get("progress", (0, step, 0))
        self.resumed_epochs, self._epoch_began_at, self._steps_per_epoch = saved
