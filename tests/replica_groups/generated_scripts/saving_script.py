"""A script that saves by step number, and keeps the weights of its best model in a variable.

Its Saving comes as JSON. Each step adds 1 to the last weight of the model, and the rest is frozen.
"""

import copy
import json
import os
import signal
import sys
import time
import types
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import everstep as es

SAVING = types.SimpleNamespace(**json.loads(sys.argv[1]))
SCORES = (5, 9, 4, 1)
STEPS_PER_EPOCH = 8


def is_first_time(name):
    is_first = not Path(name).exists()
    Path(name).touch()
    return is_first


def strike(place):
    if (manager.rank, place) == (SAVING.victim, SAVING.place) and is_first_time("killed"):
        os.kill(os.getpid(), signal.SIGKILL)


def note(name, weights):
    with open("saves", "a") as file:
        print(name, round(weights["head"][-1].item()), file=file)


class Witness:
    """Tells the test of each version of a file, in the process that writes it."""

    def __init__(self, name, weights):
        self.name = name
        self.weights = weights

    def __reduce__(self):
        if self.name == "best" and epoch == 1:
            strike("save")
        note(self.name, self.weights)
        return int, ()


def save(name, state):
    manager.save(state | {"witness": Witness(name, state["weights"])}, f"{name}.pt")


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        layers = [torch.ones(1) for _ in range(300)]
        self.backbone = torch.nn.ParameterList(layers).requires_grad_(False)
        self.head = torch.nn.Parameter(torch.zeros(100))

    def forward(self, x):
        return self.head[-1] + 0 * x.sum()


def await_events():
    """Let the victim rejoin in the third epoch, and the stop arrive in the fourth."""
    runtime = manager._engine.participant.session.runtime
    if runtime.group_rank > 0:
        return
    is_alone = manager.num_participants() == 1
    awaits_victim = progress["steps"] == 19 and is_alone and is_first_time("awaited")
    awaits_stop = SAVING.is_resumed and progress["steps"] == 26 and not Path("resumed").exists()
    if awaits_stop:
        Path("stop").touch()
    # A proposal for the next boundary admits a group, or ends the job.
    while (awaits_victim or awaits_stop) and not runtime.replica.does_proposal_await_boundary:
        time.sleep(0.02)


manager = es.Manager().start()
manager.leave_with_script()
net = Net()
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, torch.optim.SGD([net.head], lr=1.0))
samples = torch.arange(4.0 * STEPS_PER_EPOCH)
sampler = es.DistributedSampler(manager, samples, batch_size=1, global_batch_size=4)
loader = DataLoader(samples, batch_sampler=sampler)
progress = {"steps": 0}
best = {"score": 0, "weights": copy.deepcopy(net.state_dict()) if SAVING.copies_at_start else None}
if SAVING.reloads_best and Path("best.pt").exists():
    saved = torch.load("best.pt", weights_only=False)
    best = {name: saved[name] for name in best}
if SAVING.registers:
    manager.register("progress", progress)
    manager.register("best", best)
if SAVING.is_resumed:
    es.Checkpointer(manager, "checkpoints")

for epoch in sampler.epochs(len(SCORES)):
    for batches in sampler.steps(loader):
        optimizer.zero_grad()
        for batch in batches:
            (-model(batch)).backward()
        if optimizer.step():
            progress["steps"] += 1
            save(progress["steps"], {"weights": net.state_dict()})
        if epoch == 2:
            strike("step")
        await_events()
    if SCORES[epoch] > best["score"]:
        best["score"] = SCORES[epoch]
        best["weights"] = copy.deepcopy(net.state_dict())
        save("best", best)

note(f"end-{manager.rank}", best["weights"])
if manager.is_main:
    note("export", best["weights"])
    if SAVING.does_upload_fail and is_first_time("failed"):
        raise ConnectionError("the upload has failed")
