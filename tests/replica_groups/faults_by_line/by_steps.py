"""A converted script. Only rank 0 reads the checkpoint, and it exports after the group is gone."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import everstep as es
from tests.replica_groups.faults_by_line import parts


def progress_to_copy():
    return dict(progress)


rank = int(os.environ["RANK"])
if rank == 0:
    os.makedirs("run", exist_ok=True)
manager = es.init_process_group("gloo", min_replicas=1)
torch.manual_seed(rank)
net, average, progress = parts.Net(), parts.Average(), {"steps": 0}
optimizer = es.Optimizer(manager, parts.optimizer_of(net))
scheduler = parts.scheduler_of(optimizer)
objects = {"model": net, "average": average, "scheduler": scheduler, "optimizer": optimizer}
if rank == 0:
    net.load_state_dict(torch.load("pretrained.pt"))
    if path := parts.newest_checkpoint():
        saved = torch.load(path)
        for name, part in objects.items():
            part.load_state_dict(saved[name])
        progress.update(saved["progress"])
start = [progress["steps"], optimizer.state_dict(), scheduler.state_dict()]
dist.broadcast_object_list(start, src=0)
optimizer.load_state_dict(start[1])
scheduler.load_state_dict(start[2])
model = es.DistributedDataParallel(manager, net)
manager.register("average", average)
manager.register_state_dict_fn("progress", progress.update, progress_to_copy)

for step in manager.steps(start[0], int(sys.argv[1])):
    model(torch.randn(parts.BATCH_SIZE, 4)).backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    average.update(net)
    progress["steps"] += 1
    if rank == 0 and (step + 1) % parts.STEPS_PER_EPOCH == 0:
        state = {name: part.state_dict() for name, part in objects.items()}
        parts.save({**state, "progress": progress}, f"run/step-{step + 1}.pt")

net.fold()
dist.destroy_process_group()
if rank == 0:
    state = {name: part.state_dict() for name, part in objects.items()}
    torch.save({**state, "progress": progress}, "export.pt")
    Path("export.json").write_text(json.dumps({"steps": progress["steps"]}))
print("done")
