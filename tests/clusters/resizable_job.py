"""`resizable_job.py DIRECTORY` trains with one global batch on one, two or three ranks.

It runs slowly until there is a file `hurry`. Rank 0 prints each step.
"""

import os
import re
import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import everstep as es

STEPS = 600


def make_model():
    torch.manual_seed(0)
    return torch.nn.Linear(8, 5)


def train_step(model, optimizer, step, rank=0, ranks=1):
    batch = torch.randn(6, 8, generator=torch.Generator().manual_seed(step)).chunk(ranks)[rank]
    optimizer.zero_grad()
    (model(batch) - batch[:, :5].sin()).square().mean().backward()
    optimizer.step()


def make_optimizer(model):
    # With this rate, a lost or repeated step shows in the final weights.
    return torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.5)


def undisturbed_weights():
    model = make_model()
    optimizer = make_optimizer(model)
    for step in range(STEPS):
        train_step(model, optimizer, step)
    return model.state_dict()


def sizes_in(log):
    """Return the number of ranks of each step that was logged."""
    return [int(ranks) for ranks in re.findall(r"step \d+ on (\d+) ranks", log)]


def assert_undisturbed(directory):
    weights = es.MemoryCheckpointer.read(directory)["model"]
    torch.testing.assert_close(dict(weights), dict(undisturbed_weights()), rtol=0, atol=1e-6)


def main(directory):
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    model = fully_shard(make_model(), mesh=dist.init_device_mesh("cpu", (ranks,)))
    optimizer = make_optimizer(model)
    objects = {"model": model, "optimizer": optimizer}
    memory = es.MemoryCheckpointer(objects, directory=directory, resizable=True, every_steps=5)
    for step in memory.steps(STEPS):
        train_step(model, optimizer, step, rank, ranks)
        if rank == 0:
            print(f"step {step + 1} on {ranks} ranks", flush=True)
        if not os.path.exists("hurry"):
            time.sleep(0.5)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
