"""Continues a Lightning module's schedule from the same fraction, if the global batch has changed.

This applies if `configure_optimizers` takes the schedule's length from `estimated_stepping_batches`.
That then returns the length under the first global batch, which a scheduler's saved state has too.
And the schedulers advance by as many steps as the same samples would have taken with that batch.
"""

import contextlib
import math
from collections.abc import Callable
from typing import Any

import msgspec

from everstep.core.memory.messages import LogOnce
from everstep.integrations.overrides import replaced
from everstep.memory.nodes.agent_client import AgentClient

_ESTIMATE = "estimated_stepping_batches"
_SAME_FRACTION = (
    f"the schedule keeps its length from {_ESTIMATE}, and continues from the same fraction"
)


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """What the schedulers count. This is a stored format."""

    # One of their steps stands for this global batch, and an epoch has this many.
    samples: int
    steps_per_epoch: int
    # They have made this many more steps than the optimizer.
    extra_steps: int = 0


class SchedulePace:
    """Follows one call of `fit`."""

    def __init__(self, trainer: Any, agent: AgentClient, saved: Schedule | None) -> None:
        self._trainer = trainer
        self._agent = agent
        self.schedule = saved
        # The schedulers count steps of another global batch than the present one.
        self.is_converted = False

    def estimating(self, global_batch: Callable[[], int]) -> contextlib.ExitStack:
        """Replace the estimate within the block. It is a property, so only the class can hold it."""
        kind = type(self._trainer)
        original = getattr(kind, _ESTIMATE)

        def estimate(trainer: Any) -> Any:
            # This also creates the loaders.
            steps = original.fget(trainer)
            saved = self.schedule
            if saved is None or not self._counts_epochs() or global_batch() == saved.samples:
                return steps
            self.is_converted = True
            self._agent.tell(LogOnce(_SAME_FRACTION))
            return saved.steps_per_epoch * max(trainer.max_epochs, 1)

        return replaced(kind, **{_ESTIMATE: property(estimate)})

    def note_size(self, samples: int, accumulation: int) -> None:
        """Call this once the global batch and the accumulation are final."""
        if not self.is_converted and self._counts_epochs():
            self.schedule = Schedule(
                samples=samples,
                steps_per_epoch=math.ceil(self._trainer.num_training_batches / accumulation),
                extra_steps=0 if self.schedule is None else self.schedule.extra_steps,
            )

    def unpaced_ratio(self, samples: int, accumulation: int) -> float:
        """Before `note_size`, return by what a scheduler that counts epochs of steps must advance."""
        saved = self.schedule
        if (
            saved is None
            or saved.samples == samples
            or self.is_converted
            or not self._counts_epochs()
        ):
            return 1.0
        steps: int = math.ceil(self._trainer.num_training_batches / accumulation)
        return steps / saved.steps_per_epoch

    def update_lr_schedulers(
        self, original: Callable[..., None], interval: str, update_plateau_schedulers: bool
    ) -> None:
        """Replace Lightning's method of this name."""
        loop = self._trainer.fit_loop.epoch_loop
        is_step = interval == "step" and not loop._should_accumulate()
        is_paced = self.is_converted and is_step and not update_plateau_schedulers
        for _ in range(self._advance() if is_paced else 1):
            original(interval, update_plateau_schedulers)

    def _advance(self) -> int:
        """Return how many steps the schedulers make for the one that the optimizer has just made."""
        trainer = self._trainer
        schedule = self.schedule
        assert schedule is not None
        batches = trainer.current_epoch * trainer.num_training_batches
        batches += trainer.fit_loop.epoch_loop.batch_idx + 1
        due = batches * schedule.steps_per_epoch // trainer.num_training_batches
        count: int = max(due - (trainer.global_step - 1 + schedule.extra_steps), 0)
        extra_steps = schedule.extra_steps + count - 1
        self.schedule = msgspec.structs.replace(schedule, extra_steps=extra_steps)
        return count

    def _counts_epochs(self) -> bool:
        """Return whether the estimate follows from a number of epochs with a known length."""
        trainer = self._trainer
        is_finite = trainer.max_epochs != -1 and 0 < trainer.num_training_batches < math.inf
        return bool(is_finite and trainer.max_steps == -1)
