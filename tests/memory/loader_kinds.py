"""Loaders of many kinds, with about seven batches in each pass."""

import functools
import multiprocessing
import random
import sys
import types
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    get_worker_info,
)
from tqdm import tqdm

SAMPLES = 14
# The number of samples that a process and its workers have loaded.
LOADS = multiprocessing.get_context("fork").RawValue("i")


class Noisy(Dataset):
    def __init__(self, size=SAMPLES):
        self.size = size
        self.own = np.random.default_rng(5)

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        LOADS.value += 1
        worker = get_worker_info()
        noise = random.gauss(0, 1) + np.random.rand() + self.own.random()
        return torch.randn(4) + index / 10 + noise + (worker.seed % 7 if worker else 0)


class Numbers(Noisy):
    def __getitem__(self, index):
        LOADS.value += 1
        return torch.full((4,), index / 10)


class Stream(IterableDataset):
    def __init__(self, size=SAMPLES):
        self.size = size

    def __iter__(self):
        data = Numbers()
        order = random.sample(range(self.size), self.size)
        return (data[index] + torch.randn(4) for index in order)


class Generator(Stream):
    def __iter__(self):
        yield from super().__iter__()


class Cursor(IterableDataset):
    """A stateful stream. With a buffer, its state is incomplete."""

    def __init__(self, size=9, buffered=0):
        self.size = size
        self.buffered = buffered
        self.position = 0

    def __iter__(self):
        buffer = []
        while self.position < self.size:
            self.position += 1
            LOADS.value += 1
            buffer.append(torch.full((2, 4), self.position / 10))
            if len(buffer) > self.buffered:
                yield buffer.pop(0) + torch.randn(4)
        yield from buffer
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class CountsItsEpochs:
    """It begins an epoch with its first read, and ignores the state of an epoch that has begun."""

    num_workers = 2

    def __init__(self, size):
        self.size = size // 2
        self.position = self.loaded = (-1, 0)

    def __iter__(self):
        epoch, first = self.position = max(self.loaded, (self.position[0] + 1, 0))
        for index in range(first, self.size):
            self.position = (epoch, index + 1)
            LOADS.value += 1
            yield torch.tensor(self.position)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.loaded = state["position"]


def as_array(samples):
    """A worker that is killed while it sends a tensor may leave a file in /dev/shm."""
    return torch.stack(samples).numpy()


def shuffled(size=SAMPLES, data=Noisy, kind=DataLoader, **options):
    return kind(data(size), 2, shuffle=True, **{"collate_fn": as_array} | options)


def distributed(size, kind=DataLoader, **options):
    data = Numbers(size)
    return kind(data, 2, sampler=DistributedSampler(data, 1, 0), **options)


def streamed(size, data=Stream, kind=DataLoader, **options):
    return kind(data(size), 2, **options)


def torchdata(*arguments, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(*arguments, **options)


def _count(sample):
    LOADS.value += 1
    return sample


def hugging_face(size, shards=2):
    import datasets

    return datasets.Dataset.from_dict({"x": range(size)}).to_iterable_dataset(shards).map(_count)


def hugging_face_shuffled(size):
    return hugging_face(size, shards=4).shuffle(seed=1, buffer_size=4)


def _rarely_negated(sample):
    return {"x": -sample["x"] if random.random() < 0.2 else sample["x"]}


def hugging_face_random(size):
    # With several input shards, the library's threads would draw in any order.
    stream = hugging_face(size, shards=4).map(_rarely_negated)
    return stream.shuffle(seed=1, buffer_size=4, max_buffer_input_shards=1)


def mosaic(size, *, is_stateful=True, is_noisy=False, **options):
    # Only this part of the library needs torchvision.
    sys.modules.setdefault("streaming.vision", types.ModuleType("streaming.vision"))
    import streaming

    class Samples(streaming.StreamingDataset):
        def __getitem__(self, index):
            return torch.tensor(
                _count(super().__getitem__(index))["x"] + is_noisy * random.random()
            )

    # Two datasets must not share a directory.
    mosaic.count = getattr(mosaic, "count", 0) + 1
    folder = str(Path(f"shards{mosaic.count}").resolve())
    if dist.get_rank() == 0:
        with streaming.MDSWriter(out=folder, columns={"x": "int"}) as writer:
            for number in range(size):
                writer.write({"x": number})
    dist.barrier()
    data = Samples(local=folder, batch_size=2, shuffle=True, num_canonical_nodes=1)
    return (streaming.StreamingDataLoader if is_stateful else DataLoader)(data, 2, **options)


class Kind(NamedTuple):
    """`make` takes the number of samples."""

    make: Callable
    # A seek loads only a few batches.
    is_fast: bool = True
    # The first save warns that a seek reads forward.
    warns: bool = False
    # The script calls `set_epoch()` on this attribute of the loader.
    sets_epoch: str = ""
    # The script leaves its first pass after this many batches.
    leaves_at: int | None = None
    # The dataset is among the checkpointer's objects.
    passes_dataset: bool = False


def of(make, **options):
    return functools.partial(make, **options)


def with_bar(make):
    return lambda size: tqdm(make(size), disable=True)


def prepared(make, **settings):
    def prepare(size):
        from accelerate import Accelerator, DataLoaderConfiguration

        configuration = DataLoaderConfiguration(**settings)
        return Accelerator(cpu=True, dataloader_config=configuration).prepare(make(size))

    return prepare


WORKERS = {"num_workers": 2}
PERSISTENT = {"num_workers": 2, "persistent_workers": True}
SLOW = {"is_fast": False, "warns": True}
STATEFUL = {"use_stateful_dataloader": True}

WITHOUT_WORKERS = {
    "map": Kind(shuffled),
    "map_with_set_epoch": Kind(distributed, sets_epoch="sampler"),
    "map_with_bar": Kind(with_bar(shuffled)),
    "stream": Kind(streamed, **SLOW),
    "stateful": Kind(lambda size: Cursor(size // 2)),
    "stateful_dataset": Kind(of(streamed, data=Cursor), passes_dataset=True),
    "incomplete_state": Kind(lambda size: Cursor(size // 2, buffered=2), is_fast=False),
    "counts_its_epochs": Kind(CountsItsEpochs),
    "counts_its_epochs_with_break": Kind(CountsItsEpochs, leaves_at=3),
}
WITH_WORKERS = {
    "map_workers": Kind(of(shuffled, num_workers=3)),
    "map_persistent": Kind(of(shuffled, **PERSISTENT)),
    "map_persistent_with_bar": Kind(with_bar(of(shuffled, **PERSISTENT))),
    "stream_workers": Kind(lambda size: streamed(size // 2, **WORKERS), **SLOW),
}
TORCHDATA = {
    "torchdata": Kind(of(shuffled, kind=torchdata)),
    "torchdata_with_bar": Kind(with_bar(of(shuffled, kind=torchdata))),
    "torchdata_workers": Kind(of(shuffled, data=Numbers, kind=torchdata, **WORKERS)),
    "torchdata_random_workers": Kind(of(shuffled, kind=torchdata, **WORKERS), is_fast=False),
    "torchdata_persistent": Kind(of(shuffled, data=Numbers, kind=torchdata, **PERSISTENT)),
    "torchdata_with_set_epoch": Kind(of(distributed, kind=torchdata), sets_epoch="sampler"),
    "torchdata_stream": Kind(of(streamed, data=Cursor, kind=torchdata)),
    "torchdata_stateless_stream": Kind(of(streamed, kind=torchdata), **SLOW),
    "torchdata_stateless_generator": Kind(of(streamed, data=Generator, kind=torchdata), **SLOW),
}
DATASETS = {
    "datasets": Kind(lambda size: hugging_face(size // 2)),
    "datasets_in_loader": Kind(of(streamed, data=hugging_face)),
    "datasets_in_torchdata": Kind(of(streamed, data=hugging_face, kind=torchdata)),
    "datasets_workers": Kind(of(streamed, data=hugging_face, kind=torchdata, **WORKERS)),
}
SHUFFLED = {
    "shuffled": Kind(of(streamed, data=hugging_face_shuffled), sets_epoch="dataset"),
    "shuffled_workers": Kind(of(streamed, data=hugging_face_shuffled, **WORKERS)),
    "shuffled_persistent": Kind(
        of(streamed, data=hugging_face_shuffled, **PERSISTENT), sets_epoch="dataset"
    ),
    "shuffled_torchdata": Kind(
        of(streamed, data=hugging_face_shuffled, kind=torchdata), sets_epoch="dataset"
    ),
    "shuffled_torchdata_workers": Kind(
        of(streamed, data=hugging_face_shuffled, kind=torchdata, **WORKERS)
    ),
    "shuffled_random_workers": Kind(of(streamed, data=hugging_face_random, **WORKERS), **SLOW),
}
SHUFFLED_ACCELERATE = {
    "shuffled_dispatched": Kind(prepared(of(streamed, data=hugging_face_shuffled, **WORKERS))),
    "shuffled_stateful": Kind(
        prepared(
            # Each rank gets its own shards, which must have as many batches.
            lambda size: streamed(size + 1, data=hugging_face_shuffled, **WORKERS),
            dispatch_batches=False,
            **STATEFUL,
        )
    ),
}
MOSAIC = {
    "mosaic": Kind(mosaic),
    "mosaic_with_break": Kind(mosaic, leaves_at=3),
    "mosaic_workers": Kind(of(mosaic, **WORKERS)),
    "mosaic_random_workers": Kind(of(mosaic, is_noisy=True, **WORKERS), is_fast=False),
    "mosaic_in_plain_loader": Kind(of(mosaic, is_stateful=False), **SLOW),
}
ACCELERATE = {
    "accelerate": Kind(prepared(shuffled)),
    "accelerate_with_bar": Kind(with_bar(prepared(shuffled, use_seedable_sampler=True))),
    "accelerate_seedable": Kind(prepared(shuffled, use_seedable_sampler=True)),
    "accelerate_persistent": Kind(prepared(of(shuffled, **PERSISTENT))),
    "accelerate_stateful": Kind(prepared(shuffled, **STATEFUL)),
    "accelerate_stateful_workers": Kind(
        prepared(of(shuffled, data=Numbers, **WORKERS), **STATEFUL)
    ),
    "accelerate_dispatched": Kind(prepared(of(shuffled, collate_fn=None), dispatch_batches=True)),
    "accelerate_stream": Kind(prepared(streamed), **SLOW),
    "accelerate_stateful_stream": Kind(prepared(of(streamed, data=hugging_face), **STATEFUL)),
}
KINDS = WITHOUT_WORKERS | WITH_WORKERS | TORCHDATA | DATASETS | MOSAIC | ACCELERATE
KINDS |= SHUFFLED | SHUFFLED_ACCELERATE
