"""What the integrations of Hugging Face, accelerate and Lightning have in common.

Each of these trainers believes that it trains alone. So it needs a loader that yields only this
replica group's batches. trainer_saves.py lets one group write checkpoints for all.
"""

import logging
import math
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import IterableDataset, RandomSampler

from everstep.errors import ConfigError
from everstep.integrations.replica_groups.planned_batches import (
    PlannedBatches,
    PlannedSampler,
    has_plain_order,
)
from everstep.replica_groups import formats
from everstep.replica_groups.checkpoints.finite import describe_nonfinite, is_finite
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.engine.ranks.restart_as_groups import start_again_as_groups
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.sampler import DistributedSampler
from everstep.settings.config import PLACE_ARGUMENTS
from everstep.state.loader_batches import loader_like

# The trainer decides when the training ends, so the sampler must never run out of epochs.
ENDLESS_EPOCHS = 1 << 40
# NaN or infinite weights are saved under this name, where no trainer looks for a checkpoint.
NOT_FINITE = "not-finite"
_DEFAULT_TIMEOUTS_S = {"nccl": 600.0, "gloo": 1800.0}

log = logging.getLogger("everstep")


def make_manager(
    device: torch.device,
    arguments: Mapping[str, Any],
    *,
    is_sharded: bool = False,
    timeout_s: float | None = None,
    default_timeout_s: float | None = None,
) -> Manager:
    """Return the Manager of a trainer on this device. `arguments` come from the script.

    By default the agent starts all workers as one torch.distributed world, since the model might be
    sharded over them. Under these trainers each worker holds the whole model, and can be a replica
    group. So in such a world, `start_again_as_groups` asks the agent to restart the workers as
    groups, and never returns. If the workers were started in any other way, it returns at once.

    If the model `is_sharded`, the workers stay as they are: it may not fit into a smaller group.

    `timeout_s` is what the script has given its trainer for collectives, and applies outside of
    training steps. If it is missing or the default, the learned timeouts apply there too. The
    default is torch's, unless the trainer has a `default_timeout_s` of its own.
    """
    script_chooses_lighthouse_or_group = any(
        arguments.get(name) is not None for name in PLACE_ARGUMENTS
    )
    if not script_chooses_lighthouse_or_group and not is_sharded:
        start_again_as_groups()
    default_backend = "nccl" if device.type == "cuda" else "gloo"
    manager = Manager(**{"backend": default_backend, **arguments})
    engine_of(manager).declare(Trait.IS_TRAINER, Trait.MAY_CATCH_UP)
    engine_of(manager).set_trainer_timeout(
        timeout_s, default_timeout_s or _DEFAULT_TIMEOUTS_S[default_backend]
    )
    return manager


def announced_workers(manager: Manager) -> int:
    """Return how many processes train when all groups are there."""
    return engine_of(manager).settings().announced_groups * engine_of(manager).settings().group.size


class FiniteWeights:
    """Detects NaN or infinite weights, whose checkpoint must not replace a good one."""

    def __init__(self) -> None:
        # Each model has the names of the weights that were not finite to begin with.
        self._exempt: dict[torch.nn.Module, set[str]] = {}

    def watch(self, model: torch.nn.Module) -> None:
        self._exempt[model] = _nonfinite_in(model)

    def diverged(self) -> set[str]:
        """Return the names of the weights that are no longer finite. This waits for the device."""
        return {name for it, exempt in self._exempt.items() for name in _nonfinite_in(it) - exempt}


def on_any_rank(condition: bool, device: torch.device) -> bool:
    """Return whether the condition holds on any rank of this group. All call this together."""
    count = torch.tensor(int(condition), device=device)
    torch.distributed.all_reduce(count)
    return bool(count)


def _nonfinite_in(model: torch.nn.Module) -> set[str]:
    return {name for name, weight in model.named_parameters() if not is_finite(weight)}


def warn_of_diverged(weights: set[str], path: object) -> None:
    """`weights` is empty if only another rank has them."""
    if weights:
        text = "%s, so this checkpoint goes to %s. The job would resume from the last finite one"
        log.warning(text, describe_nonfinite(weights), path)


class ReplicaGroupLoader:
    """Replaces a trainer's DataLoader, and yields only this replica group's batches.

    The groups divide the samples of one dataset among themselves, or else the batches of the
    script's own sampler (planned_batches.py). Each loop is one epoch.
    """

    # Whether this rank's batches do not count in this step. That happens only with `exact=True`.
    is_idle = False

    def __init__(self, manager: Manager, loader: Any, *, seed: int, **options: Any) -> None:
        """`options` are further arguments of the DistributedSampler, for a plain order."""
        batch_sampler: Any = getattr(loader, "batch_sampler", None)
        if not hasattr(batch_sampler, "__len__") or isinstance(loader.dataset, IterableDataset):
            raise ConfigError(
                "Everstep divides the batches of a DataLoader among the replica groups: give the "
                "Trainer a dataset with a length, and a batch_size or a batch_sampler with a length"
            )
        self.dataset = loader.dataset
        # `self._sampler` divides `_length` items in each epoch, of `_item_size` samples each.
        self._sampler: DistributedSampler
        if has_plain_order(batch_sampler, loader.dataset):
            self.batch_size: int = batch_sampler.batch_size
            self._length = len(loader.dataset)
            self._item_size = 1
            is_random = isinstance(batch_sampler.sampler, RandomSampler)
            self._sampler = DistributedSampler(
                manager,
                loader.dataset,
                batch_size=self.batch_size,
                seed=seed,
                shuffle=is_random,
                **options,
            )
            self._dataloader = loader_like(loader, self._sampler)
        else:
            batches = PlannedBatches(loader, seed)
            self._sampler = PlannedSampler(manager, batches, seed=seed)
            self.batch_size = getattr(batch_sampler, "batch_size", None) or 1
            self._length = len(batches)
            self._item_size = self.batch_size
            self._dataloader = loader_like(
                loader, self._sampler, dataset=batches, collate_fn=batches.collate
            )
        self.samples_per_epoch = self._length * self._item_size
        self._seed = seed
        self._workers = announced_workers(manager)
        self._epochs = self._sampler.epochs(ENDLESS_EPOCHS)

    def __iter__(self) -> Iterator[Any]:
        """Yield this group's batches of one epoch. An epoch with no batch left is skipped.

        The first loop begins where the job is, which may be in the middle of an epoch. Each later
        loop begins the next epoch.
        """
        for _ in self._epochs:
            is_empty = True
            for batch in self._of_epoch():
                is_empty = False
                yield batch
            if not is_empty:
                return

    def _of_epoch(self) -> Iterator[Any]:
        return self._sampler.batches(self._dataloader)

    def up_to_end(self, epoch: Iterator[Any]) -> Iterator[Any]:
        """Yield from `epoch`, an iterator over this loader, and stop before it would be exhausted.

        Suppose that a trainer wants 4 batches for a step, and the epoch has only 2 left. Asking
        `epoch` for a third would exhaust it for good. But `epoch` may be needed again: the step may
        abort, or commit without the samples of a group that has died. The lost samples are then
        drawn again in the same epoch.
        """
        for batch in epoch:
            yield batch
            if self.is_at_end:
                return

    def __len__(self) -> int:
        """Return how many batches this process gets in an epoch when all groups are there."""
        return math.ceil(self.samples_per_epoch / (self.batch_size * self._workers))

    def position(self) -> dict[str, Any]:
        """Return the job's position in the data, for a checkpoint.

        The sampler's "contributors" are the groups that made the most recent step. That list is
        left empty, since the job may resume with other groups.
        """
        return self._sampler.state_dict() | {"contributors": []}

    # Lightning puts a loader's `state_dict()` into its checkpoints.
    state_dict = position

    def load_state_dict(self, _: object) -> None:
        """Do nothing. The integrations load a checkpoint's position with `restore_position`.

        They do that before this group joins the job. Lightning calls this method only after the
        join. By then the group may have fetched a newer position from the others, and must keep
        that one.
        """

    def restore_position(self, position: dict[str, Any]) -> None:
        """Continue at a position from a checkpoint.

        For a checkpoint that was written without Everstep, `position` has just an "epoch".
        """
        was_of_samples = position.get("length") == len(self.dataset) != self._length
        if is_position(position) and was_of_samples:
            # Everstep 0.4.0 counted samples even for a custom sampler, but this loader counts its
            # batches.
            position = {"epoch": position["cursor"] / len(self.dataset)}
        if not is_position(position):
            # The cursor counts samples over all epochs: epoch 2.5 of 1000 samples is cursor 2500.
            cursor = round(position["epoch"] * self._length)
            position = {"seed": self._seed, "cursor": cursor, "holes": [], "contributors": []}
        self._sampler.load_state_dict(position)

    @property
    def epoch(self) -> float:
        """The epochs that the job has trained, with the fraction of the current one."""
        position = self.position()
        # Holes are samples before the cursor that no committed step has used yet.
        used_samples = position["cursor"] - len(position["holes"])
        return float(used_samples / self._length)

    def samples_left(self, epochs: float) -> int:
        """Return the number of samples from the first unused one to the end of `epochs` epochs."""
        position = self.position()
        first_unused = int(max(position["floor"], min([position["cursor"], *position["holes"]])))
        return max(0, math.ceil(epochs * self._length) - first_unused) * self._item_size

    @property
    def batches_left(self) -> int:
        """How many more batches this process draws in the epoch, if no group joins or leaves."""
        # The sampler's length counts the batches left in the epoch. It still includes the
        # `batches_drawn` for the current step.
        return 0 if self.is_at_end else max(1, len(self._sampler) - self._sampler.batches_drawn)

    @property
    def is_at_end(self) -> bool:
        """Whether the epoch's last batch is drawn.

        If this is still true after that step has committed, the epoch is over.
        """
        return self._sampler.is_at_end


def is_position(state: dict[str, Any]) -> bool:
    """Return whether an Everstep loader's `position()` made this, in this release or earlier."""
    # The sampler marks its state with `formats.KEY`. A state from an earlier release may lack it.
    return formats.KEY in state or "cursor" in state
