"""Fits the loop of Hugging Face's Trainer to a loader that knows its own position and length.

`prepare(trainer)` installs this for replica groups. The Trainer's loop skips batches after a
resume, plans each epoch's length in advance, and steps by a count of batches. But the job's loader
resumes by itself, and an epoch takes more steps while a group is down. The loop was restructured in
transformers 5.3, and this file handles both forms.
"""

import contextlib
import importlib
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

from everstep.errors import ConfigError
from everstep.integrations.overrides import override_methods, wrap_methods


class Plan(NamedTuple):
    """What the Trainer expects of a run. It logs these numbers, and stops by some."""

    epochs: int
    dataset_size: int
    samples_in_run: int
    samples_in_step: int
    max_steps: int


class EndlessEpochs:
    """Replaces methods of a Trainer, so that its epochs end only when they are told to."""

    def __init__(self, trainer: Any, correct: Callable[[Plan, Any], Plan]) -> None:
        """`correct` gets the Trainer's plan and the loader, and returns the whole job's plan."""
        self._trainer = trainer
        self._correct = correct
        # Before release 5.3, the Trainer asks the loader for its length at each epoch's start.
        self._asks_loader = not hasattr(trainer, "_run_epoch")
        # Whether the next loader is the one for the Trainer's own loop.
        self._is_loop_beginning = False
        # The batches that the Trainer has been given in its current epoch.
        self._batches_in_epoch = 0
        # While the last batch of a short step begins, this has `gradient_accumulation_steps`.
        self._hidden_accumulation: int | None = None
        if vars(trainer.args).get("include_tokens_per_second"):
            raise ConfigError(
                "include_tokens_per_second reads the whole training data before the first step: "
                "use include_num_input_tokens_seen instead"
            )
        override_methods(
            trainer,
            self._inner_training_loop,
            self.get_train_dataloader,
            self.set_initial_training_values,
            self.get_batch_samples,
        )
        override_methods(
            trainer.callback_handler, self.on_train_begin, self.on_epoch_begin, self.on_step_begin
        )

    def _inner_training_loop(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Skip no batches, since the loader already resumes at the saved position."""
        self._is_loop_beginning = True
        with replaced_function("skip_first_batches", lambda _, loader, *__: loader):
            return original(*args, **kwargs)

    def get_train_dataloader(self, original: Callable[[], Any]) -> Any:
        is_for_loop, self._is_loop_beginning = self._is_loop_beginning, False
        return _WithoutEnd(original()) if is_for_loop and self._asks_loader else original()

    def on_train_begin(self, original: Callable[..., Any], *args: Any) -> Any:
        """Show the callbacks the loader with its real length."""
        handler = self._trainer.callback_handler
        if isinstance(handler.train_dataloader, _WithoutEnd):
            handler.train_dataloader = handler.train_dataloader.loader
        return original(*args)

    def set_initial_training_values(
        self, original: Callable[..., Any], args: Any, loader: Any, *more: Any
    ) -> tuple[Any, ...]:
        # This replaces the numbers of steps and of batches in an epoch, in either release's tuple.
        endless = sys.maxsize
        if not self._asks_loader:
            epochs, _, size, samples, step_size, _, max_steps = original(args, loader)
            plan = self._correct(Plan(epochs, size, samples, step_size, max_steps), loader)
            epochs, size, samples, step_size, max_steps = plan
            return epochs, endless, size, samples, step_size, endless, max_steps
        (step_size,) = more
        loader = loader.loader if isinstance(loader, _WithoutEnd) else loader
        epochs, _, size, samples, is_by_epochs, _, max_steps = original(args, loader, step_size)
        plan = self._correct(Plan(epochs, size, samples, step_size, max_steps), loader)
        epochs, size, samples, _, max_steps = plan
        return epochs, endless, size, samples, is_by_epochs, endless, max_steps

    # ---- the batches of a step

    def on_epoch_begin(self, original: Callable[..., Any], *args: Any) -> Any:
        self._batches_in_epoch = 0
        return original(*args)

    def get_batch_samples(
        self, original: Callable[..., Any], epoch: Iterator[Any], accumulation: int, *args: Any
    ) -> tuple[list[Any], Any]:
        """Return batches of which the Trainer makes exactly one step.

        The Trainer steps after every `accumulation`-th batch that it has been given in the epoch.
        So a step normally has `accumulation` batches. Here is the exception, with a value of 4:

        1. The epoch's final step gets only two batches, the 9th and the 10th. It is *short*.
        2. That step aborts, so the epoch continues with an 11th batch.
        3. The Trainer will step after the 12th batch, so the next step has two batches.
        """
        count = accumulation - self._batches_in_epoch % accumulation
        batches, token_count = original(epoch, count, *args)
        self._batches_in_epoch += len(batches)
        if 0 < len(batches) < count:
            batches = _ShortStep(batches, before_last=self._hide_accumulation)
        return batches, token_count

    def _hide_accumulation(self) -> None:
        """Make the Trainer step after the next batch. Older releases go by this setting alone."""
        args = self._trainer.args
        self._hidden_accumulation = args.gradient_accumulation_steps
        args.gradient_accumulation_steps = 1

    def on_step_begin(
        self, original: Callable[..., Any], args: Any, state: Any, control: Any
    ) -> Any:
        """Put the setting back. With a value of 1, this event comes before every batch."""
        accumulation, self._hidden_accumulation = self._hidden_accumulation, None
        if accumulation is not None:
            args.gradient_accumulation_steps = accumulation
            is_first_batch = (self._batches_in_epoch - 1) % accumulation == 0
            if not is_first_batch:
                return control
        return original(args, state, control)


class _ShortStep(list[Any]):
    """A step's batches. Iterating over them calls `before_last` before the last batch."""

    def __init__(self, batches: list[Any], before_last: Callable[[], None]) -> None:
        super().__init__(batches)
        self._before_last = before_last

    def __iter__(self) -> Iterator[Any]:
        yield from self[:-1]
        self._before_last()
        yield self[-1]


class _WithoutEnd:
    """Stands for the loader in the Trainer's loop, and differs only in its length."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __len__(self) -> int:
        return sys.maxsize

    def __iter__(self) -> Iterator[Any]:
        return cast("Iterator[Any]", iter(self.loader))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)


def replaced_function(name: str, replacement: Callable[..., Any]) -> contextlib.ExitStack:
    """Within the block, the Trainer calls `replacement(original, ...)` for the function `name`."""
    return wrap_methods(importlib.import_module("transformers.trainer"), replacement, name)
