"""What the integrations of Hugging Face, accelerate and Lightning have in common.

Each of these trainers believes that it trains alone. So it needs a loader that yields only this
replica group's batches, and a way to let one group write checkpoints for all. The writer is the
*first* group: the lowest-ranked of the groups that made the last step. If that group dies, the next
one becomes the first.
"""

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

# The trainer decides when the training ends, so the sampler must never run out of epochs.
_ENDLESS_EPOCHS = 1 << 40


def override_methods(owner: Any, *methods: Callable[..., Any]) -> None:
    """Replace each method of `owner` by the one in `methods` that has the same name.

    Afterwards `owner.NAME(...)` calls `method(original, ...)`. Raises ConfigError if the installed
    version of the library lacks one of the methods.
    """
    for method in methods:
        name = method.__name__
        original = getattr(owner, name, None)
        if original is None:
            library = type(owner).__module__.partition(".")[0]
            raise ConfigError(
                f"this version of {library} has no {type(owner).__name__}.{name}: "
                "`everstep help trainers` lists the tested versions"
            )
        setattr(owner, name, functools.partial(method, original))


def make_manager(device: torch.device, arguments: Mapping[str, Any]) -> Manager:
    """Return the Manager of a trainer on this device. `arguments` come from the script.

    Each rank of a trainer holds a full copy of the model. So if the ranks were started as one
    torch.distributed world, the agent restarts them as replica groups, and this never returns.
    """
    script_chooses_lighthouse_or_group = any(
        arguments.get(name) is not None for name in PLACE_ARGUMENTS
    )
    if not script_chooses_lighthouse_or_group:
        start_again_as_groups()
    default_backend = "nccl" if device.type == "cuda" else "gloo"
    return Manager(**{"backend": default_backend, **arguments})


def announced_workers(manager: Manager) -> int:
    """Return how many processes train when all groups are there."""
    return engine_of(manager).announced_groups * engine_of(manager).announced_ranks


def write_on_main(
    manager: Manager, set_main: Callable[[bool], object], write: Callable[[], object]
) -> None:
    """Call `write` in the first replica group, and make every group wait until it has returned.

    All groups call this together. If the first group dies meanwhile, the next one writes. As the
    writer may change, `set_main` is told only just before `write` whether it is this process.
    """

    def write_if_main(_: object) -> float:
        is_main = manager.participating_rank() == 0
        set_main(is_main)
        if is_main:
            with manager.section("checkpoint"):
                write()
        return 0.0

    # `evaluate` with one dummy batch has the needed behaviour: the first living group runs the
    # function, and all others wait for its result.
    engine_of(manager).evaluate([None], write_if_main, runs_modules=False)


class SharedLoader:
    """Replaces a trainer's DataLoader, and yields only this replica group's batches.

    Each loop over it covers what is left of the current epoch.
    """

    def __init__(self, manager: Manager, loader: Any, *, seed: int) -> None:
        batch_sampler: Any = getattr(loader, "batch_sampler", None)
        order = getattr(batch_sampler, "sampler", None)
        is_random = isinstance(order, RandomSampler) and not order.replacement
        is_sequential = isinstance(order, SequentialSampler)
        is_known = type(batch_sampler) is BatchSampler and (is_random or is_sequential)
        if not is_known or isinstance(loader.dataset, IterableDataset):
            raise ConfigError(
                "Everstep divides the samples among the replica groups, shuffled or in order: "
                "give the Trainer a dataset with a length, and no sampler of your own "
                "(for Hugging Face's: train_sampling_strategy='random' or 'sequential')"
            )
        self.dataset = loader.dataset
        self.batch_size: int = batch_sampler.batch_size
        self._sampler = DistributedSampler(
            manager, loader.dataset, batch_size=self.batch_size, seed=seed, shuffle=is_random
        )
        self._seed = seed
        self._workers = announced_workers(manager)
        self._epochs = self._sampler.epochs(_ENDLESS_EPOCHS)
        # This is a DataLoader with the options of `loader`, and with our sampler.
        self._dataloader = like(loader, self._sampler)

    def __iter__(self) -> Iterator[Any]:
        """Yield the rest of the current epoch, or the next epoch if nothing is left of it."""
        for _ in self._epochs:
            is_empty = True
            for batch in self._sampler.batches(self._dataloader):
                is_empty = False
                yield batch
            if not is_empty:
                return

    def up_to_end(self, epoch: Iterator[Any]) -> Iterator[Any]:
        """Yield from an iterator over this loader, but never ask it for more than the epoch has.

        An iterator that has ended once yields nothing more. But the epoch goes on if its last step
        aborts, or commits without the samples of a group that has died.
        """
        for batch in epoch:
            yield batch
            if self.is_at_end:
                return

    def __len__(self) -> int:
        """Return how many batches this process gets in an epoch when all groups are there."""
        return math.ceil(len(self.dataset) / (self.batch_size * self._workers))

    def position(self) -> dict[str, Any]:
        """Return the job's position in the data, for a checkpoint.

        The list of contributing groups is left empty, since other groups may train after a resume.
        """
        return self._sampler.state_dict() | {"contributors": []}

    # Lightning puts a loader's `state_dict()` into its checkpoints.
    state_dict = position

    def load_state_dict(self, _: object) -> None:
        """Do nothing. `restore_position` is called instead, before this group joins the job.

        Lightning calls this after the join, when the job may be further than the checkpoint.
        """

    def restore_position(self, position: dict[str, Any]) -> None:
        """Continue at a position from a checkpoint.

        For a checkpoint that was written without Everstep, `position` is just `{"epoch": n}`.
        """
        if not is_position(position):
            cursor = round(position["epoch"] * len(self.dataset))
            position = {"seed": self._seed, "cursor": cursor, "holes": [], "contributors": []}
        self._sampler.load_state_dict(position)

    @property
    def epoch(self) -> float:
        """The epochs that the job has trained, with the fraction of the current one."""
        position = self.position()
        # Holes are samples before the cursor that no committed step has used yet.
        used_samples = position["cursor"] - len(position["holes"])
        return float(used_samples / len(self.dataset))

    def samples_left(self, epochs: float) -> int:
        """Return how many samples lie between the first unused one and the end of `epochs`."""
        position = self.position()
        first_unused = int(min([position["cursor"], *position["holes"]]))
        return max(0, math.ceil(epochs * len(self.dataset)) - first_unused)

    @property
    def batches_left(self) -> int:
        """How many more batches this process draws in the epoch, if no group joins or leaves."""
        return 0 if self.is_at_end else max(1, len(self._sampler) - self._sampler.batches_drawn)

    @property
    def is_at_end(self) -> bool:
        """Whether the current step has drawn the last batches of the epoch.

        Once that step has committed, this means that the epoch is over.
        """
        return self._sampler.is_at_end


def is_position(state: dict[str, Any]) -> bool:
    """Return whether this state comes from `SharedLoader.position`, of any release."""
    return formats.KEY in state or "cursor" in state
