"""Continues a Trainer whose batch size, accumulation or number of ranks has changed.

The loader continues at its sample (memory/loaders/conversion.py). This file converts the Trainer's
counts of steps. `global_step` continues, so with another global batch the training ends after
another step than the arguments imply, and the schedule must advance at another pace.
"""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from everstep.integrations.memory.accumulation import StepSize
from everstep.integrations.memory.steps import TrainerSteps
from everstep.integrations.overrides import replaced
from everstep.memory.resuming.schedule_resume import BatchAdaptation

_OTHER_BATCH = (
    "the global batch has changed from {:,} to {:,} samples, so the result differs from that of an "
    "undisturbed run. The training ends after step {:,}"
)
_SAME_FRACTION = ", and the schedule continues from the same fraction"


class _Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """Where each step lies in the schedule of the training's first global batch."""

    # An epoch had this many steps then.
    steps_per_epoch: int
    # From `step` on, each step advances that schedule by `pace`, beginning at `position`.
    step: int
    position: float
    pace: float

    def at(self, step: int) -> float:
        return self.position + (step - self.step) * self.pace


class Batches(msgspec.Struct, frozen=True, kw_only=True):
    """How the Trainer divides an epoch into steps. This is a stored format."""

    size: StepSize
    steps_per_epoch: int = 0
    # The Trainer has made this many more steps than it would have with the present global batch.
    extra_steps: int = 0
    schedule: _Schedule | None = None


class Lengths(NamedTuple):
    """The length of a training."""

    epochs: int
    steps_per_epoch: int
    # The Trainer builds its scheduler for this many steps.
    max_steps: int


class BatchConversion(BatchAdaptation):
    """Follows one call of `train()`."""

    def __init__(self, trainer: Any, steps: TrainerSteps, saved: Batches | None) -> None:
        """`saved` is None without a checkpoint, and for one of release 0.8."""
        self._trainer = trainer
        self._steps = steps
        self._saved = saved
        resize = steps.memory.sizes.resize
        # The former number of ranks, divided by the present one.
        self.ranks_ratio = 1.0 if resize is None else resize.former_size / trainer.args.world_size
        self._is_resized = resize is not None
        self.batches = Batches(size=self._given_size())
        # The training ends after this step.
        self.stop = 0
        self._steps_ratio = 1.0

    def steps_ratio(self) -> float:
        return self._steps_ratio

    def has_adapted_accumulation(self) -> bool:
        return self.batches.size.accumulation != self.batches.size.given_accumulation

    @property
    def is_changed(self) -> bool:
        """Whether the checkpoint's counts of steps refer to other batches."""
        if self._is_resized or self._saved is None:
            return self._is_resized
        old, new = self._saved.size, self.batches.size
        return (old.batch_size, old.accumulation) != (new.batch_size, new.accumulation)

    def keep_global_batch(self, undo: contextlib.ExitStack) -> None:
        """Set the accumulation until `undo` is closed. Call this before the Trainer uses it."""
        size = self._given_size().continuing(self._saved.size if self._saved else None)
        self.batches = Batches(size=size)
        if size.accumulation == size.given_accumulation:
            return
        size.log_change(self._steps.memory.agent, "gradient_accumulation_steps")
        trainer = self._trainer
        undo.push(replaced(trainer.args, gradient_accumulation_steps=size.accumulation))
        if trainer.is_deepspeed_enabled:
            config = self._deepspeed_config()
            changes = {"gradient_accumulation_steps": size.accumulation}
            if type(total := config.get("train_batch_size")) is int:
                changes["train_batch_size"] = total // size.given_accumulation * size.accumulation
            undo.callback(config.update, {key: config[key] for key in changes if key in config})
            config.update(changes)

    def lengths(self, given: Lengths, epoch: int, steps_left: int | None) -> Lengths:
        """Return the lengths that the Trainer is to use in place of those from its arguments.

        If the batches have changed, `steps_left` of the checkpoint's `epoch` are yet to be made.
        """
        args = self._trainer.args
        saved = self._saved
        target = self._steps.target
        step = 0 if target is None else target.trainer_step
        extra_steps = 0 if saved is None else saved.extra_steps
        if steps_left is not None:
            extra_steps = step + steps_left - (epoch + 1) * given.steps_per_epoch

        lengths = given
        schedule = None
        if args.max_steps > 0:
            self.stop = given.max_steps
            if extra_steps:
                epochs = math.ceil((self.stop - extra_steps) / given.steps_per_epoch)
                lengths = given._replace(epochs=epochs)
        else:
            self.stop = given.max_steps + extra_steps
            schedule = self._schedule(step, extra_steps, is_changed=steps_left is not None)
            length = self.stop if schedule is None else self._length_of(schedule.steps_per_epoch)
            lengths = given._replace(max_steps=length)
            if steps_left is not None and not self._creates_scheduler() and saved is not None:
                self._steps_ratio = given.steps_per_epoch / saved.steps_per_epoch
        self.batches = Batches(
            size=self.batches.size,
            steps_per_epoch=given.steps_per_epoch,
            extra_steps=extra_steps,
            schedule=schedule,
        )
        self._warn_of_global_batch()
        return lengths

    def begin(self, state: Any) -> None:
        """Set the last step and the schedule's pace, once the Trainer has built its scheduler."""
        state.max_steps = self.stop
        scheduler = self._trainer.lr_scheduler
        scheduler = getattr(scheduler, "scheduler", scheduler)
        if (schedule := self.batches.schedule) is not None and hasattr(scheduler, "lr_lambdas"):
            scheduler.lr_lambdas = [
                functools.partial(_factor, it, schedule) for it in scheduler.lr_lambdas
            ]

    def _schedule(self, step: int, extra_steps: int, *, is_changed: bool) -> _Schedule | None:
        saved = self._saved
        if saved is None or not self._creates_scheduler():
            return None
        old = saved.schedule
        if not is_changed or (old is None and not extra_steps):
            return old
        steps_per_epoch = saved.steps_per_epoch if old is None else old.steps_per_epoch
        position = step if old is None else old.at(step)
        pace = (self._length_of(steps_per_epoch) - position) / max(self.stop - step, 1)
        return _Schedule(steps_per_epoch=steps_per_epoch, step=step, position=position, pace=pace)

    def _length_of(self, steps_per_epoch: int) -> int:
        epochs: float = self._trainer.args.num_train_epochs
        return math.ceil(epochs * steps_per_epoch)

    def _warn_of_global_batch(self) -> None:
        if self._saved is None or self._saved.size.samples == self.batches.size.samples:
            return
        text = _OTHER_BATCH.format(self._saved.size.samples, self.batches.size.samples, self.stop)
        if self.batches.schedule is not None:
            text += _SAME_FRACTION
        self._steps.memory.agent.warn(text)

    def _creates_scheduler(self) -> bool:
        trainer = self._trainer
        if trainer.is_deepspeed_enabled:
            return "scheduler" not in self._deepspeed_config()
        return trainer.lr_scheduler is None or bool(trainer._created_lr_scheduler)

    def _deepspeed_config(self) -> Any:
        return self._trainer.accelerator.state.deepspeed_plugin.deepspeed_config

    def _given_size(self) -> StepSize:
        args = self._trainer.args
        accumulation = args.gradient_accumulation_steps
        samples = self._trainer.get_total_train_batch_size(args) // accumulation
        if self._trainer.accelerator.split_batches:
            # The ranks share each batch, so their number does not matter.
            samples = args.train_batch_size
        return StepSize.given(args.train_batch_size, accumulation, samples // args.train_batch_size)


def _factor(original: Callable[[float], float], schedule: _Schedule, step: int) -> float:
    return original(schedule.at(step))
