"""A converted script. Rank 0 prepares the data, and every rank reads the checkpoint."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import everstep as es
from tests.replica_groups.faults_by_line import parts

epochs = int(sys.argv[1]) // parts.STEPS_PER_EPOCH
manager = es.init_process_group("gloo", min_replicas=1)
rank, world_size = dist.get_rank(), dist.get_world_size()
if rank == 0:
    os.makedirs("run", exist_ok=True)
    parts.save(parts.dataset(world_size).tensors[0], "run/data.pt")
dist.barrier()
data = torch.load("run/data.pt")
sampler = DistributedSampler(data)
net, average, progress = parts.Net(), parts.Average(), {"steps": 0}
if rank == 0:
    net.load_state_dict(torch.load("pretrained.pt"))
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, parts.optimizer_of(net))
scheduler = parts.scheduler_of(optimizer)
manager.register("average", average)
manager.register_state_dict_fn("progress", progress.update, lambda: progress)
objects = {"model": net, "average": average, "scheduler": scheduler, "optimizer": optimizer}
if path := parts.newest_checkpoint():
    saved = torch.load(path)
    for name, part in objects.items():
        part.load_state_dict(saved[name])
    progress.update(saved["progress"])

for epoch in manager.epochs(progress["steps"] // parts.STEPS_PER_EPOCH, epochs):
    sampler.set_epoch(epoch)
    for batch in DataLoader(data, parts.BATCH_SIZE, sampler=sampler):
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
        scheduler.step()
        average.update(net)
        progress["steps"] += 1
    predictions = [None] * world_size
    dist.all_gather_object(predictions, [0.5] * (1 + rank))
    if rank == 0:
        state = {name: part.state_dict() for name, part in objects.items()}
        parts.save({**state, "progress": progress}, f"run/step-{progress['steps']}.pt")

net.fold()
predictions = [None] * world_size
dist.all_gather_object(predictions, [0.5] * (1 + rank))
if rank == 0:
    state = {name: part.state_dict() for name, part in objects.items()}
    torch.save({**state, "progress": progress}, "export.pt")
    Path("export.json").write_text(json.dumps({"predictions": len(predictions)}))
dist.barrier()
dist.destroy_process_group()
