"""What all trainers need that believe to train alone: this group's batches, and one group that writes for all."""

import functools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler

from everstep.engine.engine import PLACE_ARGUMENTS
from everstep.engine.evaluation import like
from everstep.engine.regrouping import start_again_as_groups
from everstep.errors import ConfigError
from everstep.train import formats
from everstep.train.manager import Manager, engine_of
from everstep.train.sampler import DistributedSampler


def put_before(owner: Any, *methods: Callable[..., Any]) -> None:
    """`owner.NAME(...)` calls the method of that name as `method(own, ...)`, where `own` is what it was."""
    for method in methods:
        name = method.__name__
        own = getattr(owner, name, None)
        if own is None:
            library = type(owner).__module__.partition(".")[0]
            raise ConfigError(
                f"this version of {library} has no {type(owner).__name__}.{name}: `everstep help trainers` says which"
            )
        setattr(owner, name, functools.partial(method, own))


def make_manager(device: torch.device, arguments: Mapping[str, Any]) -> Manager:
    """Return the Manager of a trainer on this device. `arguments` are the script's own.

    A trainer's ranks hold copies of the model. So where they were started as one world, their agent
    starts them again as replica groups, and this call does not return.
    """
    if not any(arguments.get(name) is not None for name in PLACE_ARGUMENTS):
        start_again_as_groups()
    return Manager(**{"backend": "nccl" if device.type == "cuda" else "gloo", **arguments})


def announced_workers(manager: Manager) -> int:
    """Return how many processes train when all groups are there."""
    return engine_of(manager).announced_groups * engine_of(manager).announced_ranks


def let_first_write(
    manager: Manager, note_first: Callable[[bool], object], write: Callable[[], object]
) -> None:
    """Returns when the first group has written. If that one dies, the next one does it. All call it together."""

    def write_if_first(_: object) -> float:
        is_first = manager.participating_rank() == 0
        note_first(is_first)
        if is_first:
            with manager.section("checkpoint"):
                write()
        return 0.0

    manager.evaluate([None], write_if_first)


class SharedLoader:
    """In place of a trainer's DataLoader: this group's batches of it. Each iteration is what is left of an epoch."""

    def __init__(self, manager: Manager, loader: Any, *, seed: int) -> None:
        batches: Any = getattr(loader, "batch_sampler", None)
        order = getattr(batches, "sampler", None)
        is_random = isinstance(order, RandomSampler) and not order.replacement
        is_known = type(batches) is BatchSampler and (
            is_random or isinstance(order, SequentialSampler)
        )
        if not is_known or isinstance(loader.dataset, IterableDataset):
            raise ConfigError(
                "Everstep shares out samples over the replica groups, at random or in their order: give the Trainer "
                "a dataset with a length, and no sampler of your own (for Hugging Face's: train_sampling_strategy="
                "'random' or 'sequential')"
            )
        self.dataset = loader.dataset
        self.batch_size: int = batches.batch_size
        self._sampler = DistributedSampler(
            manager, loader.dataset, batch_size=self.batch_size, seed=seed, shuffle=is_random
        )
        self._seed = seed
        self._workers = announced_workers(manager)
        self._epochs = self._sampler.epochs(1 << 40)
        self._batches = like(loader, self._sampler)

    def __iter__(self) -> Iterator[Any]:
        for _ in self._epochs:
            is_empty = True
            for batch in self._sampler.batches(self._batches):
                is_empty = False
                yield batch
            if not is_empty:
                return

    def __len__(self) -> int:
        """Of an epoch, when all groups are there."""
        return math.ceil(len(self.dataset) / (self.batch_size * self._workers))

    def position(self) -> dict[str, Any]:
        """For a checkpoint: others will draw the samples."""
        return self._sampler.state_dict() | {"contributors": []}

    state_dict = position  # Lightning puts it into its checkpoints

    def load_state_dict(self, _: object) -> None:
        """Lightning would do it after this group has joined the job, which may be elsewhere by then."""

    def go_on(self, position: dict[str, Any]) -> None:
        """From a checkpoint of this job, or of a Trainer without Everstep, which has only the epoch."""
        if not is_position(position):
            cursor = round(position["epoch"] * len(self.dataset))
            position = {"seed": self._seed, "cursor": cursor, "holes": [], "contributors": []}
        self._sampler.load_state_dict(position)

    @property
    def epoch(self) -> float:
        position = self.position()
        return float((position["cursor"] - len(position["holes"])) / len(self.dataset))

    def left(self, epochs: float) -> int:
        """Samples until so many epochs are over."""
        position = self.position()
        first = int(min([position["cursor"], *position["holes"]]))
        return max(0, math.ceil(epochs * len(self.dataset)) - first)

    @property
    def batches_left(self) -> int:
        """After those of the step at hand until the epoch ends, if the groups stay the same."""
        return 0 if self.is_at_end else max(1, len(self._sampler) - self._sampler.batches_drawn)

    @property
    def is_at_end(self) -> bool:
        """The step at hand takes the last batches of the epoch; after it: the epoch is over."""
        return self._sampler.is_at_end


def is_position(state: dict[str, Any]) -> bool:
    """Say whether `SharedLoader.position` has made this state, in whichever release."""
    return formats.KEY in state or "cursor" in state
