"""The README's loop over numbered samples, of which some may be bad, from each kind of source."""

import dataclasses

import torch
from torch import nn
from torch.utils.data import DataLoader

import everstep as es
from tests.support.kit.loop import wrap

SAMPLES = 192
BATCH = 4
SHARD = 32
BAD = 77
BAD_BATCH = [76, 77, 78, 79]
SOURCES = ("sampler", "constant batch", "shards", "constant shards")


class Numbers:
    """A dataset whose samples are their indices. `on_read` may raise or wait."""

    def __init__(self, indices, on_read):
        self._indices = indices
        self._on_read = on_read

    def __len__(self):
        return len(self._indices)

    def __getitem__(self, at):
        self._on_read(self._indices[at])
        return self._indices[at]


def steps_of(manager, kind, on_read=int, samples=SAMPLES, workers=0):
    """Return the source, and for each step of one epoch an iterable over its batches."""
    if kind in ("sampler", "constant batch"):
        data = Numbers(range(samples), on_read)
        total = 12 * BATCH if kind == "constant batch" else None
        sampler = es.DistributedSampler(
            manager, data, batch_size=BATCH, global_batch_size=total, shuffle=False
        )
        loader = DataLoader(
            data,
            batch_sampler=sampler,
            num_workers=workers,
            multiprocessing_context="fork" if workers else None,
        )
        return sampler, sampler.steps(loader) if total else ([it] for it in sampler.batches(loader))

    def open_shard(first):
        loader = DataLoader(Numbers(range(first, first + SHARD), on_read), batch_size=BATCH)
        return (batch for batch in loader) if kind == "streams" else loader

    total = 12 if kind == "constant shards" else None
    loader = es.ShardedLoader(manager, range(0, samples, SHARD), open_shard, batches_per_step=total)
    return loader, loader.steps() if total else ([it] for it in loader)


def skipped_by(source, ranks=1):
    if isinstance(source, es.DistributedSampler):
        return [index for each in source.skipped for index in each.indices]
    size = BATCH * ranks
    return [it.shard * SHARD + it.batch * size + at for it in source.skipped for at in range(size)]


@dataclasses.dataclass
class Training:
    """The model has a weight for each sample, which shows whether the job has trained on it."""

    untrained: list[int]
    skipped: list[int]
    aborts: int
    weights: torch.Tensor


def train(
    manager, source, steps, spoil=None, *, ranks=1, samples=SAMPLES, after_step=None, **options
):
    """`spoil(batch)` returns a factor for the loss, or None to skip the batch."""
    net = nn.Embedding(samples, 1, _weight=torch.zeros(samples, 1))
    model, optimizer = wrap(manager, net, **options)
    aborts = 0
    for batches in steps:
        optimizer.zero_grad()
        for batch in batches:
            factor = spoil(batch.tolist()) if spoil else 1.0
            if factor is None:
                break
            (model(batch).sum() * factor).backward()
        else:
            aborts += not optimizer.step()
            if after_step:
                after_step()
    weights = net.weight.detach().flatten()
    assert weights.isfinite().all()
    return Training(
        weights.eq(0).nonzero().flatten().tolist(), skipped_by(source, ranks), aborts, weights
    )
