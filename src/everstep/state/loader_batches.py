"""Loads chosen batches of a script's DataLoader, without loading the batches between them.

`indices_of` lists the samples of each batch, and `loader_like` makes a loader for some of these
lists. An evaluation loads a group's share that way, and replica_groups/data/open_shard.py a shard's batches.
"""

from collections.abc import Iterable
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

# `loader_like` copies these settings from the script's loader.
_COPIED_SETTINGS = (
    "dataset",
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "generator",
    "prefetch_factor",
    "persistent_workers",
)


def indices_of(loader: Any) -> list[list[int]] | None:
    """Return the indices of each of the loader's batches, or None if it does not expose them."""
    if (
        type(loader) is not DataLoader
        or loader.batch_sampler is None
        or isinstance(loader.dataset, IterableDataset)
    ):
        return None
    return [*loader.batch_sampler]


def loader_like(loader: Any, batches: Iterable[list[int]], **changes: Any) -> DataLoader[Any]:
    """Return a DataLoader like this one, for these batches of indices into its dataset.

    `changes` replace arguments of the DataLoader, such as its `collate_fn`.
    """
    settings = {name: getattr(loader, name) for name in _COPIED_SETTINGS} | changes
    if loader.batch_sampler is None:
        # Each of its indices stands for a whole batch.
        return DataLoader(batch_size=None, sampler=batches, **settings)
    return DataLoader(batch_sampler=batches, **settings)
