"""A script with short epochs. Its arguments choose the source, and mistakes."""

import itertools
import math
import os
import sys

import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.campaign import note_batch

SAMPLES = 960
# Shards are so short that the ends of two epochs overlap by no more than the checker allows.
SHARD = 8
BATCH = 4
words = sys.argv[1:]


def steps_of(manager):
    """Yield the batches of each step."""
    data = range(SAMPLES)
    if "own-loader" in words:
        yield from ([it] for it in itertools.cycle(DataLoader(data, BATCH)))
    elif "shards" in words:
        shards = [data[first : first + SHARD] for first in data[::SHARD]] * 1000
        loader = es.ShardedLoader(manager, shards, lambda shard: DataLoader(shard, BATCH))
        yield from ([it] for it in loader)
    else:
        total = 12 * BATCH if "constant-batch" in words else None
        sampler = es.DistributedSampler(manager, data, batch_size=BATCH, global_batch_size=total)
        loader = DataLoader(data, batch_sampler=sampler)
        for epoch in itertools.count():
            sampler.set_epoch(epoch)
            yield from sampler.steps(loader) if total else ([it] for it in sampler.batches(loader))


with es.Manager() as manager:
    torch.manual_seed(0)
    model = es.DistributedDataParallel(manager, torch.nn.Linear(1, 8))
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = es.Optimizer(manager, sgd, skip_nonfinite=False if "unguarded" in words else None)
    is_first_life = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    is_odd = os.environ["REPLICA_GROUP_ID"] == "1" and is_first_life

    for batches in steps_of(manager):
        optimizer.zero_grad()
        for indices in batches:
            if "own-loader" not in words:
                note_batch(indices, SAMPLES)
            loss = (model(indices[:, None].sin()) - indices[:, None].cos()).square().mean()
            # These NaNs are not the campaign's, so the checker finds that the job blames the
            # innocent.
            step = manager.current_step()
            is_nan = "own-nans" in words and (7 in indices or (is_odd and step > 5))
            (loss * (math.nan if is_nan else 1.0)).backward()
        optimizer.step()
