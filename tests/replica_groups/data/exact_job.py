"""A training with dropout, augmentation and AdamW: in plain PyTorch, and as a job that fails."""

import dataclasses
import os
import random
import signal
import threading
import zlib
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset, default_collate

import everstep as es
from tests.support.kit.groups import Crash

# An epoch is no whole number of steps, and a step's batches divide unevenly among most groups.
SAMPLES = 100
BATCH = 4
GLOBAL_BATCH = 24
SEED = 3
LAST_FAULT_STEP = 40
# The job ends once all groups have made this many steps together, so that no fault is still to come.
CALM_STEPS = 10
KINDS = ("in a batch", "before the vote", "after the vote", "at any time", "drain", "all")


class Augmented(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        x = torch.arange(index, index + 8, dtype=torch.float64).sin()
        noise = torch.randn(8, dtype=torch.float64) + random.random() + np.random.rand()
        return x + 0.1 * noise, x.sum(0, keepdim=True)


def collate_and_shift(samples):
    x, y = default_collate(samples)
    return x + 0.1 * random.random(), y


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.Tanh()).double()
        self.head = nn.Sequential(nn.Dropout(0.2), nn.Linear(16, 1)).double()

    def forward(self, x):
        return self.head(checkpoint(self.body, x, use_reentrant=False))


def optimizers_of(net, count):
    parts = [net] if count == 1 else [net.body, net.head]
    return [torch.optim.AdamW(part.parameters(), lr=0.01) for part in parts]


def weights_of(net):
    whole = [it.full_tensor() if hasattr(it, "full_tensor") else it for it in net.parameters()]
    return torch.cat([it.detach().flatten() for it in whole])


def seed_all(text):
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(zlib.crc32(text.encode()))


def index_at(position):
    epoch, offset = divmod(position, SAMPLES)
    return int(
        torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(SEED + epoch))[offset]
    )


def plain(steps):
    """Return the weights of one process without Everstep, which follows the manual's formulas."""
    net = Net()
    (optimizer,) = optimizers_of(net, 1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    for step in range(steps):
        optimizer.zero_grad()
        for first in range(step * GLOBAL_BATCH, (step + 1) * GLOBAL_BATCH, BATCH):
            seed_all(f"read {SEED} {first}")
            x, y = collate_and_shift([Augmented()[index_at(first + it)] for it in range(BATCH)])
            seed_all(f"train {SEED} {first}")
            (nn.functional.mse_loss(net(x), y) * BATCH / GLOBAL_BATCH).backward()
        optimizer.step()
        scheduler.step()
    return weights_of(net)


@dataclasses.dataclass(frozen=True)
class Job:
    folder: Path
    groups: int
    # Each fault is a kind, a group, and the number of updates from which on it is due.
    faults: tuple[tuple[str, int, int], ...] = ()
    workers: int = 0
    optimizers: int = 1
    is_sharded: bool = False
    updates: int = LAST_FAULT_STEP + CALM_STEPS

    @property
    def struck(self):
        return {path.name.split(",")[0] for path in self.folder.glob("*,*")}


def random_faults(seed, groups):
    """Return each kind of fault once. Only a group that is not alone can be drained."""
    draw = random.Random(seed)
    kinds = [kind for kind in KINDS if groups > 1 or kind != "drain"]
    return tuple(
        (kind, draw.randrange(groups), draw.randrange(2, LAST_FAULT_STEP)) for kind in kinds
    )


def train(manager, group, job):
    """Return the number of updates, the weights, and whether the sampler calls the job exact."""
    try:
        return _train(manager, group, job)
    except es.GroupDrained:
        # The group is started again, and so joins.
        raise Crash from None


def _train(manager, group, job):
    net = Net()
    if job.is_sharded:
        fully_shard(net.body)
        fully_shard(net)
    model = es.DistributedDataParallel(manager, net, ranks="parts" if job.is_sharded else "copies")
    inner = optimizers_of(net, job.optimizers)
    optimizers = [es.Optimizer(manager, it, name=f"adam{n}") for n, it in enumerate(inner)]
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(it, 0.99) for it in optimizers]
    sampler = es.DistributedSampler(
        manager,
        Augmented(),
        batch_size=BATCH,
        global_batch_size=GLOBAL_BATCH,
        exact=True,
        seed=SEED,
    )
    loader = DataLoader(
        Augmented(),
        batch_sampler=sampler,
        collate_fn=collate_and_shift,
        num_workers=job.workers,
        multiprocessing_context="fork" if job.workers else None,
    )
    calm = {"steps": 0}
    manager.register("calm", calm)
    es.Checkpointer(manager, job.folder / "checkpoints", every_steps=7 * job.optimizers)

    def is_due(wanted):
        done = manager.current_step() // job.optimizers
        for kind, victim, due in job.faults:
            mark = job.folder / f"{kind},{due},{group},{os.environ['RANK']}"
            is_for_me = kind == wanted and (victim == group or kind == "all")
            if is_for_me and due <= done and not mark.exists():
                mark.touch()
                return True
        return False

    def die_if_due(kind):
        if is_due(kind):
            raise Crash

    for _ in sampler.epochs(100_000):
        for batches in sampler.steps(loader):
            if is_due("at any time"):
                threading.Timer(0.01, os.kill, (os.getpid(), signal.SIGKILL)).start()
            if is_due("drain"):
                manager.drain()
            model.zero_grad()
            for x, y in batches:
                die_if_due("in a batch")
                nn.functional.mse_loss(model(x), y).backward()
            die_if_due("before the vote")
            results = [optimizer.step() for optimizer in optimizers]
            for scheduler in schedulers:
                scheduler.step()
            die_if_due("after the vote")
            are_all_here = results[-1].participants == job.groups
            calm["steps"] = calm["steps"] + 1 if are_all_here else 0
            if are_all_here:
                die_if_due("all")
            updates = results[-1].step // job.optimizers
            if updates >= job.updates and calm["steps"] >= CALM_STEPS:
                return updates, weights_of(net), sampler.is_exact
    raise AssertionError("the groups have never been together again")
