"""Lets Hugging Face's Trainer train with an exact sampler: `prepare(trainer, exact=True)`.

The Trainer accumulates a fixed number of batches, but in an exact job a group takes more of them
while another is down. So the Trainer gets each step as one batch, a `Step`, and accumulates
nothing. The methods that look into a batch are replaced by ones that go through the step's real
batches.
"""

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset

from everstep.errors import ConfigError
from everstep.integrations.overrides import override_methods, replaced
from everstep.integrations.replica_groups.planned_batches import has_plain_order
from everstep.integrations.replica_groups.trainer import ReplicaGroupLoader, announced_workers
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.sampler import DistributedSampler


@dataclasses.dataclass
class Step:
    """This rank's batches of one step."""

    sampler: DistributedSampler
    batches: list[Any]
    # The mean number of tokens in the batches of all groups, if the loss is divided by such a
    # count.
    tokens_per_batch: torch.Tensor | None = None


class ExactLoader(ReplicaGroupLoader):
    """Yields a `Step` where its base class yields a batch."""

    def __init__(self, manager: Manager, loader: Any, *, seed: int, global_batch_size: int) -> None:
        dataset = loader.dataset
        if isinstance(dataset, IterableDataset) or not has_plain_order(
            loader.batch_sampler, dataset
        ):
            raise ConfigError(
                "exact=True needs a dataset with a length, and no sampler of your own: set "
                "train_sampling_strategy to 'random' or 'sequential' (`everstep help exact runs`)"
            )
        super().__init__(
            manager, loader, seed=seed, exact=True, global_batch_size=global_batch_size
        )
        self._global_batch_size = global_batch_size

    def _of_epoch(self) -> Iterator[Step]:
        for batches in self._sampler.steps(self._dataloader):
            self.is_idle = self._sampler.is_idle
            yield Step(self._sampler, list(batches))

    def __len__(self) -> int:
        return -(-len(self.dataset) // self._global_batch_size)


class ExactSteps:
    """Replaces the trainer's methods that take batches. Make this before any other replacement."""

    def __init__(self, trainer: Any, manager: Manager, global_batch_size: int | None) -> None:
        """By default a step has as many samples as it has without the option, if nothing fails."""
        self._trainer = trainer
        self._manager = manager
        self._given_size = global_batch_size
        self._accumulation: int = trainer.args.gradient_accumulation_steps
        override_methods(
            trainer,
            self.train,
            self.get_batch_samples,
            self.training_step,
            self.floating_point_ops,
        )
        if hasattr(trainer, "_track_num_input_tokens"):
            override_methods(trainer, self._track_num_input_tokens)
        elif trainer.args.include_num_input_tokens_seen not in ("no", False):
            raise ConfigError(
                "exact=True with include_num_input_tokens_seen needs transformers 5.3 or newer: "
                "upgrade it, or disable that setting"
            )

    @property
    def global_batch_size(self) -> int:
        if self._given_size is not None:
            return self._given_size
        batch_size: int = self._trainer.args.per_device_train_batch_size
        return batch_size * self._accumulation * announced_workers(self._manager)

    def train(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        settings = self._trainer.args
        # A rank's own count of tokens would depend on which batches it gets.
        with replaced(settings, gradient_accumulation_steps=1, average_tokens_across_devices=True):
            return original(*args, **kwargs)

    def get_batch_samples(
        self, original: Callable[..., Any], epoch: Iterator[Step], _: int, *args: Any
    ) -> tuple[list[Step], None]:
        step = next(epoch, None)
        if step is None:
            return [], None
        step.batches, tokens = original(iter(step.batches), len(step.batches), *args)
        if tokens is not None:
            own = torch.as_tensor(tokens, dtype=torch.float64)
            counts = torch.stack([own, torch.full_like(own, len(step.batches))])
            # An idle rank has no samples in this step, so its batches must not count.
            counts *= not step.sampler.is_idle
            self._manager.allreduce(counts).wait()
            # If all groups with batches have died, the step is repeated, and any count will do.
            step.tokens_per_batch = torch.where(counts[1] > 0, counts[0] / counts[1], own)
        return [step], None

    def training_step(self, original: Callable[..., Any], model: Any, step: Step, _: None) -> Any:
        """Compute each batch with its own seed, and return the mean loss."""
        step_so_far = engine_of(self._manager).step_so_far
        losses = []
        for index, batch in enumerate(step.batches):
            # Only the last backward pass reduces, and it averages over all batches of all groups.
            step_so_far.hand_out_batch(index + 1, are_more_to_come=index + 1 < len(step.batches))
            with step.sampler.seeded(index):
                losses.append(original(model, batch, step.tokens_per_batch))
        return torch.stack(losses).mean()

    def floating_point_ops(self, original: Callable[[Any], int], step: Step) -> int:
        return sum(map(original, step.batches))

    def _track_num_input_tokens(self, original: Callable[[Any], None], step: Step) -> None:
        for batch in step.batches:
            original(batch)
