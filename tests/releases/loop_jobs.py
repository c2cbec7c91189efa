"""A training on two ranks with the loops of release 0.10, as a converted script or as a native loop.

    everstep run --nproc-per-node 2 ... loop_jobs.py converted|native enumerate|epochs|steps ENDING

An epoch has four steps. After each, every rank prints a line of JSON with its batch and its state.
ENDING is one of these:

    finish         The job trains to the end.
    stop           Both ranks leave after step 6, and rank 0 saves.
    rank-0-first   Rank 0 leaves after step 6. Rank 1 aborts one more iteration, and then saves.
    fail           The job has no Checkpointer, and rank 0 fails after the loop.
"""

import copy
import itertools
import json
import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import everstep as es

EPOCHS = 3
STOPPED_AT = 6
SAMPLES = torch.arange(64.0).view(16, 4).sin()

style, loop, ending = sys.argv[1:]
is_converted = style == "converted"
manager = es.init_process_group("gloo") if is_converted else es.Manager(min_replicas=2)
rank = manager.rank
leaves_in_step = {"stop": STOPPED_AT, "rank-0-first": STOPPED_AT + rank}.get(ending)

torch.manual_seed(0)
net = nn.Sequential(nn.Linear(4, 2), nn.Tanh())
model = es.DistributedDataParallel(manager, net)
adamw = torch.optim.AdamW(net.parameters(), lr=0.05)
optimizer = es.Optimizer(manager, adamw)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
sampler = DistributedSampler(SAMPLES, num_replicas=2, rank=rank)
loader = DataLoader(range(len(SAMPLES)), batch_size=2, sampler=sampler)

progress = {"steps": 0}
manager.register("progress", progress)
# A converted script has three more kinds of state. Only rank 0 changes `best`, only rank 0
# registers `ema`, and no rank registers `average`.
best = {"loss": 100.0}
ema = copy.deepcopy(net)
average = copy.deepcopy(net)
if is_converted:
    manager.register("best", best)
if is_converted and rank == 0:
    manager.register("ema", ema)
if ending != "fail":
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
    if is_converted and rank == 0:
        state["ema"] = ema.state_dict()
    line = json.dumps({"rank": rank, **place, "state": state}, default=torch.Tensor.tolist)
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def train(epoch: int, batch: int, indices: torch.Tensor) -> None:
    if progress["steps"] + 1 == leaves_in_step:
        manager.drain()
        # The group leaves after this step only if the lighthouse answers before it.
        time.sleep(0.5)
    optimizer.zero_grad()
    loss = (model(SAMPLES[indices]) - 0.5).square().mean()
    loss.backward()
    if not optimizer.step():
        return
    progress["steps"] += 1
    if is_converted:
        move_toward_net(average, 0.25)
    if is_converted and rank == 0:
        move_toward_net(ema, 0.5)
        best["loss"] = min(best["loss"], loss.item())
    report(step=progress["steps"], epoch=epoch, batch=batch, samples=indices)


def train_by_epochs() -> None:
    numbered = manager.enumerate if loop == "enumerate" else enumerate
    for epoch in manager.epochs(EPOCHS):
        sampler.set_epoch(epoch)
        for batch, indices in numbered(loader):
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
if is_converted:
    train_to_the_end()
else:
    with manager:
        train_to_the_end()
report()
if ending == "fail" and rank == 0:
    torch.save(net.state_dict(), "missing/model.pt")
