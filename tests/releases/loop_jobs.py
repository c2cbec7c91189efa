"""The native port of 0.10.0/loops/train.py.txt, which trains to the end from `checkpoints`.

    everstep run --replica-groups auto --nproc-per-node 2 loop_jobs.py converted|native LOOP

The arguments are those of the recorded job. An epoch has four steps. Every rank prints a line of JSON
with its state before and after each step, and after the loop.
"""

import copy
import itertools
import json
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import everstep as es

EPOCHS = 3
SAMPLES = torch.arange(64.0).view(16, 4).sin()

style, loop = sys.argv[1:]
is_converted = style == "converted"
manager = es.Manager(min_replicas=2)
rank = manager.rank

torch.manual_seed(0)
net = nn.Sequential(nn.Linear(4, 2), nn.Tanh())
model = es.DistributedDataParallel(manager, net)
adamw = torch.optim.AdamW(net.parameters(), lr=0.05)
optimizer = es.Optimizer(manager, adamw)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
if loop == "steps":
    sampler = DistributedSampler(SAMPLES, num_replicas=2, rank=rank)
    loader = DataLoader(range(len(SAMPLES)), batch_size=2, sampler=sampler)
else:
    sampler = es.DistributedSampler(manager, SAMPLES, batch_size=2)
    loader = DataLoader(range(len(SAMPLES)), batch_sampler=sampler)

progress = {"steps": 0}
manager.register("progress", progress)
# In the converted script only rank 0 changed `best` and registered `ema`. No rank registers `average`.
best = {"loss": 100.0}
ema = copy.deepcopy(net)
average = copy.deepcopy(net)
if is_converted:
    manager.register("best", best)
    manager.register("ema", ema)
es.Checkpointer(manager, "checkpoints", every_steps=1000)


@torch.no_grad()
def move_toward_net(module: nn.Module, share: float) -> None:
    for own, trained in zip(module.parameters(), net.parameters(), strict=True):
        own.lerp_(trained, share)


def report(**place: object) -> None:
    state = {"model": net.state_dict(), "optimizer": adamw.state_dict(), "progress": progress}
    state["scheduler"] = scheduler.state_dict()
    if is_converted:
        state |= {"best": best, "average": average.state_dict()}
        state["ema"] = ema.state_dict()
    line = json.dumps({"rank": rank, **place, "state": state}, default=torch.Tensor.tolist)
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def train(epoch: int, batch: int, indices: torch.Tensor) -> None:
    report(step=progress["steps"], is_before=True)
    optimizer.zero_grad()
    loss = (model(SAMPLES[indices]) - 0.5).square().mean()
    loss.backward()
    if not optimizer.step():
        return
    progress["steps"] += 1
    if is_converted:
        move_toward_net(average, 0.25)
        move_toward_net(ema, 0.5)
        best["loss"] = min(best["loss"], loss.item())
    report(step=progress["steps"], epoch=epoch, batch=batch, samples=indices)


def train_by_epochs() -> None:
    for epoch in sampler.epochs(EPOCHS):
        for batch, indices in enumerate(sampler.batches(loader)):
            train(epoch, batch, indices)
        scheduler.step()


def train_by_steps() -> None:
    for step in manager.steps(EPOCHS * len(loader)):
        epoch, batch = divmod(step, len(loader))
        sampler.set_epoch(epoch)
        train(epoch, batch, next(itertools.islice(loader, batch, None)))
        if batch == len(loader) - 1:
            scheduler.step()


train_to_the_end = train_by_steps if loop == "steps" else train_by_epochs
with manager:
    train_to_the_end()
report()
