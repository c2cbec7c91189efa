"""A native loop with registered state on the GPU and on the CPU, which each step uses.

The rank in the first argument dies once within the loop. Rank 0 fails once after the loop.
"""

import copy
import json
import os
import sys
from pathlib import Path

import torch

import everstep as es


class Average:
    """Keeps a copy of the tensors that it is given, as diffusers' EMAModel does."""

    def __init__(self, tensor):
        self.tensors = [tensor.detach().clone()]

    def state_dict(self):
        return {"tensors": self.tensors}

    def load_state_dict(self, state):
        self.tensors = copy.deepcopy(state)["tensors"]


def is_first_time(name):
    is_first = not Path(name).exists()
    Path(name).touch()
    return is_first


def main():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    manager = es.Manager(backend="nccl", min_replicas=2).start()
    manager.leave_with_script()
    torch.manual_seed(manager.rank)
    model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 4).cuda())
    optimizer = es.Optimizer(manager, torch.optim.AdamW(model.parameters()))
    weight = model.module.weight.detach()
    average = Average(weight)
    sums = {"gpu": weight.clone(), "cpu": weight.cpu(), "rows": weight[:0].clone()}
    best = {}
    manager.register("average", average)
    manager.register("sums", sums)
    manager.register("best", best)
    for step in manager.steps(6):
        if (manager.rank, step) == (int(sys.argv[1]), 3) and is_first_time("died"):
            os.kill(os.getpid(), 9)
        optimizer.zero_grad()
        model(torch.ones(4).cuda()).sum().backward()
        if not optimizer.step():
            continue
        average.tensors[0].lerp_(weight, 0.5)
        sums["gpu"] += weight
        sums["cpu"] += weight.cpu()
        sums["rows"] = torch.cat([sums["rows"], weight])
        sums["late gpu"] = sums.get("late gpu", 0) + weight
        sums["late cpu"] = sums.get("late cpu", 0) + weight.cpu()
        best["best"] = weight.clone()
    tensors = {"average": average.tensors[0], **sums, **best}
    seen = {name: [str(it.device), it.tolist()] for name, it in tensors.items()}
    print(json.dumps({"event": "end", "rank": manager.rank, "tensors": seen}), flush=True)
    if manager.rank == 0 and is_first_time("failed"):
        raise OSError("the disk is full")


if __name__ == "__main__":
    main()
