"""An exact run that accumulates batches, and registers nothing. A joiner catches up."""

import functools
import sys

import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.faults_by_line import parts


def train_epoch():
    total = 0
    for batches in sampler.steps(loader):
        for batch in batches:
            model(batch).backward()
        if optimizer.step():
            scheduler.step()
            total += 1
        optimizer.zero_grad()
    return total


manager = es.Manager().start()
manager.leave_with_script()
net = parts.Net()
net.load_state_dict(torch.load("pretrained.pt"))
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, parts.optimizer_of(net))
scheduler = parts.scheduler_of(optimizer)
sizes = {"batch_size": 2, "global_batch_size": parts.GLOBAL_BATCH_SIZE}
sampler = es.DistributedSampler(manager, parts.SAMPLES, exact=True, **sizes)
loader = DataLoader(parts.SAMPLES, batch_sampler=sampler)
es.Checkpointer(manager, "run", every_steps=2, keep=100)
steps, best, history = 0, 0.0, []

for epoch in sampler.epochs(int(sys.argv[1]) // parts.STEPS_PER_EPOCH):
    total = train_epoch()
    steps += total
    score = manager.evaluate(parts.VALIDATION, functools.partial(parts.measure, epoch)).item()
    history.append((epoch, score, total))
    if score > best:
        manager.save(parts.state_of(model=net, epoch=epoch), "run/best.pt")
        best = score

state = parts.state_of(model=net, scheduler=scheduler, steps=steps, best=best, history=history)
parts.save(state, f"end-{manager.rank}.pt")
if manager.is_main:
    torch.save(state, "export.pt")
print("done")
