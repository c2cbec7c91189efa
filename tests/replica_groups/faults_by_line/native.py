"""The native loop with a Checkpointer. Its export begins within the block, and ends after it."""

import json
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.faults_by_line import parts

data = parts.dataset(ranks=8)
net, average, progress = parts.Net(), parts.Average(), {"steps": 0}
with es.Manager() as manager:
    if manager.is_main:
        net.load_state_dict(torch.load("pretrained.pt"))
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, parts.optimizer_of(net))
    scheduler = parts.scheduler_of(optimizer)
    manager.register("average", average)
    manager.register_state_dict_fn("progress", progress.update, lambda: progress)
    sampler = es.DistributedSampler(manager, data, batch_size=parts.BATCH_SIZE)
    es.Checkpointer(manager, "run", every_steps=parts.STEPS_PER_EPOCH, keep=100)
    batches = sampler.batches(DataLoader(data, batch_sampler=sampler), endless=True)

    for _ in manager.steps(int(sys.argv[1])):
        (batch,) = next(batches)
        optimizer.zero_grad()
        model(batch).backward()
        if optimizer.step():
            scheduler.step()
            average.update(net)
            progress["steps"] += 1

    objects = {"model": net, "average": average, "scheduler": scheduler}
    if manager.is_main:
        Path("export.json").write_text(json.dumps({"steps": progress["steps"]}))
net.fold()
if manager.is_main:
    state = {name: part.state_dict() for name, part in objects.items()}
    torch.save({**state, "progress": progress}, "export.pt")
print("done")
