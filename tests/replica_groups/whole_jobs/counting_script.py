"""Pieces of a script whose weights count its steps, and functions that read its results."""

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.replica_groups.whole_jobs.jobs import DEADLINE_S

FRAME = """
import os, signal, sys, threading, time
from pathlib import Path
import torch, torch.distributed as dist
import everstep as es

def is_first(name):
    if os.path.exists(name):
        return False
    Path(name).touch()
    return True

def wrap(manager, net):
    global model, optimizer
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1.0))

def step():
    # Each step adds 1 to each weight.
    optimizer.zero_grad()
    (-model(torch.ones(1))).sum().backward()
    optimizer.step()

net = torch.nn.Linear(1, 2, bias=False)
torch.nn.init.zeros_(net.weight)
"""
START = """
manager = es.Manager().start()
manager.leave_with_script()
wrap(manager, net)
"""


def codes_of(job):
    return [agent.wait(DEADLINE_S) for agent in job.agents]


def steps_in(path):
    return set(torch.load(path)["weight"].flatten().tolist())


def steps_in_final_state(folder):
    (path,) = folder.glob("everstep-final-*")
    dcp_to_torch_save(path, "final.pt")
    return set(torch.load("final.pt")["model"]["weight"].flatten().tolist())
