"""Expresses the position in a loader in samples, so that it outlasts the batch size and the ranks.

A sampler that this file knows has one *order* for an epoch, and the ranks take their batches from
it in turn. So together they have always read a prefix of that order, and the position is its
length. A job with other batches *redistributes* the rest of the order.

A redistributed pass ends at the index `len(loader) - 1`, like any other. So a script that steps at
`(index + 1) % accumulation == 0` needs no change.
"""

import collections
import copy
import itertools
import math
from collections.abc import Iterator
from typing import Any, cast

import msgspec
import torch.distributed as dist
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from everstep.memory.loaders import libraries
from everstep.memory.loaders.parts import samplers_of
from everstep.memory.loaders.reader_bookmark import Batching, Order, OrderKind


class _Samplers(msgspec.Struct, frozen=True, kw_only=True):
    """The samplers of a loader whose order is known."""

    sampler: Any
    batch_size: int
    # This rank is one of so many that divide the order.
    rank: int
    ranks: int
    drops_last_batch: bool
    # The samples that do not go around all ranks are dropped. Otherwise the first ones are repeated.
    drops_last_samples: bool
    skipped_batches: int


def batching_of(loader: Any, *, may_have_order: bool) -> Batching:
    """Describe the loader's batches. `may_have_order` says that its reader can seek to a sample."""
    world_size = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
    known = _known_samplers(loader) if may_have_order else None
    order = None if known is None else _order_of(known.sampler)
    if known is None or order is None:
        return Batching(batch_size=_batch_size_of(loader), ranks=world_size)
    return Batching(
        batch_size=known.batch_size,
        ranks=known.ranks,
        order=order,
        is_of_job=order.kind is OrderKind.DISTRIBUTED or known.ranks > 1 or world_size == 1,
        shift=known.skipped_batches * known.batch_size * known.ranks,
    )


def batches_left(loader: Any, samples: int) -> int:
    """Return how many batches each rank gets of what follows the order's first samples."""
    known = _known_samplers(loader)
    assert known is not None
    return math.ceil(_samples_left(known, samples) / known.batch_size)


def batches_after(loader: Any, samples: int) -> Iterator[list[int]]:
    """Return the indices of those batches. The order is drawn when the first is requested."""
    known = _known_samplers(loader)
    assert known is not None
    return _batches_after(known, samples)


def _batches_after(known: _Samplers, samples: int) -> Iterator[list[int]]:
    order = _whole_order(known.sampler)
    first = list(itertools.islice(order, known.ranks))
    padded = itertools.chain(first, order, itertools.cycle(first))
    stop = samples + _samples_left(known, samples) * known.ranks
    own = itertools.islice(padded, samples + known.rank, stop, known.ranks)
    while batch := list(itertools.islice(own, known.batch_size)):
        yield batch
    # A sampler may draw random numbers at its end, on which the next epoch's order depends.
    collections.deque(order, maxlen=0)


def _samples_left(known: _Samplers, samples: int) -> int:
    sampler = known.sampler
    dataset: Any = sampler.dataset if isinstance(sampler, DistributedSampler) else sampler
    length = len(dataset)
    whole, remainder = divmod(max(length - samples, 0), known.ranks)
    count = whole if known.drops_last_samples or not remainder else whole + 1
    return count - count % known.batch_size if known.drops_last_batch else count


def _whole_order(sampler: Any) -> Iterator[int]:
    if not isinstance(sampler, DistributedSampler):
        return cast("Iterator[int]", iter(sampler))
    whole: Any = copy.copy(sampler)
    whole.rank = 0
    whole.num_replicas = 1
    whole.num_samples = whole.total_size = len(whole.dataset)
    return DistributedSampler.__iter__(whole)


def _known_samplers(loader: Any) -> _Samplers | None:
    """Return None unless the loader cuts one sampler's indices into batches of a fixed size."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return None
    batches: Any = loader.batch_sampler
    skipped = 0
    if libraries.is_skipping_sampler(batches):
        skipped = batches.skip_batches
        batches = batches.batch_sampler
    shard = batches if libraries.is_sampler_shard(batches) else None
    if shard is not None:
        batches = shard.batch_sampler
    if type(batches) is not BatchSampler and not libraries.is_torchdata_batch_sampler(batches):
        return None

    sampler = batches.sampler
    if _order_of(sampler) is None:
        # A subclass of DistributedSampler may lack even its attributes.
        return None
    batch_size = batches.batch_size
    rank, ranks = 0, 1
    drops_last_samples = bool(batches.drop_last)
    if isinstance(sampler, DistributedSampler):
        if shard is not None:
            return None
        rank, ranks = sampler.rank, sampler.num_replicas
        drops_last_samples = sampler.drop_last
    elif shard is not None:
        if not shard.even_batches:
            return None
        rank, ranks = shard.process_index, shard.num_processes
        batch_size //= ranks if shard.split_batches else 1
    return _Samplers(
        sampler=sampler,
        batch_size=batch_size,
        rank=rank,
        ranks=ranks,
        drops_last_batch=bool(batches.drop_last),
        drops_last_samples=drops_last_samples,
        skipped_batches=skipped,
    )


def _order_of(sampler: Any) -> Order | None:
    if isinstance(sampler, DistributedSampler):
        is_unchanged = type(sampler).__iter__ is DistributedSampler.__iter__
        if not is_unchanged and not libraries.is_torchdata_distributed_sampler(sampler):
            return None
        dataset: Any = sampler.dataset
        seed = int(sampler.seed) if sampler.shuffle else None
        return Order(OrderKind.DISTRIBUTED, len(dataset), seed)
    if type(sampler) is SequentialSampler:
        return Order(OrderKind.SEQUENTIAL, len(sampler))
    if libraries.is_seedable_sampler(sampler):
        return Order(OrderKind.SEEDED, len(sampler), int(sampler.initial_seed))
    if type(sampler) is RandomSampler:
        has_generator = sampler.generator is not None
        return Order(OrderKind.OWN_GENERATOR if has_generator else OrderKind.RANDOM, len(sampler))
    return None


def _batch_size_of(loader: Any) -> int:
    """Return 0 if the loader does not show its batch size."""
    if not isinstance(loader, DataLoader):
        return 0
    candidates: list[Any] = [*samplers_of(loader), loader]
    for it in candidates:
        if type(size := getattr(it, "batch_size", None)) is int:
            is_split = libraries.is_sampler_shard(it) and it.split_batches
            return int(size // it.num_processes) if is_split else size
    return 0
