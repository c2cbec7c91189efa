"""Tells a bad batch from a storage outage, after the loader of an `es.DistributedSampler` raised.

The job may skip only a bad batch. So the batch is read again, along with random other batches, the
*controls*. core/batches/control_reads.py has the rules.

The script's loader cannot make these reads, since its workers may have died or hang. So each read
has a DataLoader of its own, with the same dataset.
"""

import functools
import random
import traceback
from typing import Any

import torch
from torch.utils.data import DataLoader

from everstep.core.batches.control_reads import CONTROLS_MAX, is_batch_at_fault


def fails_alone(loader: Any, indices: list[int]) -> bool:
    """Return whether the batch, whose read has just raised, cannot be read although others can."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__:
        # This loader reads in its own way, so a read that works here would prove nothing.
        # Suspect the batch. That alone does not skip it: it is first tried again.
        return True
    controls = (_other_batch(indices, len(loader.dataset)) for _ in range(CONTROLS_MAX))
    return is_batch_at_fault(indices, controls, functools.partial(_can_read, loader))


def _other_batch(indices: list[int], length: int) -> list[int]:
    """Return a batch of at most the same size, from anywhere in the dataset.

    Samples that were read lately may be in a cache, and neighbours may share a damaged file.
    """
    drawn = random.Random().sample(range(length), min(length, 2 * len(indices)))
    own = set(indices)
    return [index for index in drawn if index not in own][: len(indices)]


def _can_read(loader: DataLoader[Any], indices: list[int]) -> bool:
    reader = DataLoader(
        loader.dataset,
        batch_sampler=[indices],
        collate_fn=loader.collate_fn,
        # A dataset that is read by workers may need `worker_init_fn`, or crash its process.
        num_workers=min(1, loader.num_workers),
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        timeout=loader.timeout,
        # Otherwise the loader would draw from the script's random numbers.
        generator=torch.Generator(),
    )
    try:
        list(reader)
    except Exception as error:
        # The dataset may raise anything. Torch ends the worker only when its iterator is freed,
        # which the traceback's frames would prevent.
        traceback.clear_frames(error.__traceback__)
        return False
    return True
