"""A converted script that saves by step number, and whose rank 0 alone keeps the best model.

Its Saving comes as JSON. Each step adds 1 to the last weight of the model, and the rest is frozen.
"""

import copy
import json
import logging
import os
import signal
import sys
import time
import types
from pathlib import Path

import torch
import torch.distributed as dist

import everstep as es
from tests.replica_groups.generated_scripts.loaders import make_loader

SAVING = types.SimpleNamespace(**json.loads(sys.argv[1]))
SCORES = (5, 9, 4, 1)
BATCHES = 8


def is_first_time(name):
    is_first = not Path(name).exists()
    Path(name).touch()
    return is_first


def save(state, path):
    torch.save(state, f"{path}.new")
    os.replace(f"{path}.new", path)
    with open("saves", "a") as file:
        print(path, round(state["weights"]["head"][-1].item()), file=file)


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        layers = [torch.ones(1) for _ in range(300)]
        self.backbone = torch.nn.ParameterList(layers).requires_grad_(False)
        self.head = torch.nn.Parameter(torch.zeros(100))

    def forward(self, x):
        return self.head[-1] + 0 * x.sum()


manager = es.init_process_group("gloo", min_replicas=1)
rank = dist.get_rank()
if rank > 0:
    logging.disable()
net = Net()
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, torch.optim.SGD([net.head], lr=1.0))
progress = {"steps": 0}
manager.register("progress", progress)

best = {"score": 0, "weights": copy.deepcopy(net.state_dict())}
if rank == 0 and SAVING.reloads_best and Path("best.pt").exists():
    best = torch.load("best.pt")
if SAVING.registers == "only the weights":
    manager.register("best", best["weights"])
elif SAVING.registers == "on all ranks" or rank == 0:
    manager.register("best", best)
if SAVING.is_resumed:
    es.Checkpointer(manager, "checkpoints")
runtime = manager._engine.participant.session.runtime

for epoch in manager.epochs(len(SCORES)):
    samples = torch.arange(BATCHES) + 100.0 * rank
    for index, batch in manager.enumerate(make_loader(SAVING.loader, samples, 1)):
        optimizer.zero_grad()
        (-model(batch)).backward()
        progress["steps"] += bool(optimizer.step())
        if rank == 0:
            save({"weights": net.state_dict()}, f"{progress['steps']}.pt")
        if (rank, epoch, index) == (SAVING.victim, 2, 0) and is_first_time("killed"):
            os.kill(os.getpid(), signal.SIGKILL)
        if (epoch, index) == (2, 3) and manager.num_participants() == 1 and runtime.group_rank == 0:
            while not runtime.replica.does_proposal_await_boundary:
                time.sleep(0.02)
        if SAVING.is_resumed and (epoch, index) == (3, 1) and not Path("resumed").exists():
            Path("stop").touch()
            while not runtime.view().is_departing:
                time.sleep(0.02)
            time.sleep(0.5)
    if rank == 0 and SCORES[epoch] > best["score"]:
        best["score"] = SCORES[epoch]
        best["weights"].update(copy.deepcopy(net.state_dict()))
        save(best, "best.pt")

with open(f"after-loop-{rank}", "a") as file:
    print(os.getpid(), file=file)
if rank == 0:
    save(best, "export.pt")
    if SAVING.upload != "works" and is_first_time("failed"):
        if SAVING.upload == "loses the copy":
            # The agent of a node that replaces this one has an empty file too.
            os.truncate(os.environ["EVERSTEP_FINAL_STATE"].split(":")[0], 0)
        raise ConnectionError("the upload has failed")
dist.destroy_process_group()
