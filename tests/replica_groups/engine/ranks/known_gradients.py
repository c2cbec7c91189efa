"""A module of many buckets whose gradients are known, and a script that dies between any two.

On GPUs it runs as a program: `python -m tests.replica_groups.engine.ranks.known_gradients FOLDER GROUPS JOIN`.
"""

import os
import signal
import statistics
import sys
from pathlib import Path

import torch
from torch import nn

import everstep as es
from tests.support.kit.loop import wrap

# Each dtype has buckets of its own, so the module can be small. The last parameter fills the first.
SHAPES = [
    (20_001, torch.complex128),
    (20_001, torch.complex64),
    (20_001, torch.float64),
    (40_001, torch.float32),
    (300_001, torch.float32),
]
MOMENTS = ["forward", *(f"gradient {n}" for n in range(len(SHAPES))), "clip", "update"]


def pattern(parameter):
    return (torch.arange(len(parameter), device="cpu") % 7 + 1).to(parameter.dtype)


class Known(nn.Module):
    """After `module(x).backward()`, each gradient is its `pattern` times `x`."""

    def __init__(self, device="cpu"):
        super().__init__()
        self.weights = nn.ParameterList(
            torch.zeros(length, dtype=dtype, device=device) for length, dtype in SHAPES
        )
        self.patterns = [pattern(weight).to(device) for weight in self.weights]

    def forward(self, x, unused=()):
        pairs = enumerate(zip(self.weights, self.patterns, strict=True))
        return x * sum((weight * own).real.sum() for n, (weight, own) in pairs if n not in unused)

    def assert_gradients_of(self, x):
        for weight in self.weights:
            torch.testing.assert_close(weight.grad.cpu(), x * pattern(weight), rtol=1e-6, atol=0)


def rank():
    return int(os.environ["RANK"])


def input_of(step, group, rank):
    return step % 5 + 10.0**group + rank


def mean_input(step, groups):
    ranks = range(int(os.environ["WORLD_SIZE"]))
    return statistics.mean(input_of(step, g, r) for g in range(groups) for r in ranks)


def order_deaths(folder, moments):
    """Have the last group die at each of these moments, by turns with its rank 0 and its rank 1."""
    for number, moment in enumerate(moments):
        (folder / f"{moment} of rank {number % 2}.death").touch()


def dies_as_ordered(manager, group, folder, groups, device="cpu"):
    """Check every gradient of every step, until all deaths are over and the group is back."""
    net = Known(device)
    model, optimizer = wrap(manager, net)
    steps_with_all = 0

    def reach(moment):
        first = min(folder.glob("*.death"), default=None)
        is_due = first is not None and first.stem == f"{moment} of rank {rank()}"
        if is_due and group == groups - 1 and steps_with_all == 2:
            (folder / "dying").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    # The next start takes the order back. Any earlier, the other rank could obey the next one.
    if group == groups - 1 and rank() == 0 and (folder / "dying").exists():
        (folder / "dying").unlink()
        min(folder.glob("*.death")).unlink()
    for number, weight in enumerate(net.weights):
        weight.register_hook(lambda _, number=number: reach(f"gradient {number}"))
    for step in manager.steps(10**6):
        optimizer.zero_grad()
        loss = model(input_of(step, group, rank()))
        reach("forward")
        loss.backward()
        reach("clip")
        deaths_left = torch.tensor(float(any(folder.glob("*.death"))))
        manager.allreduce(deaths_left, "max").wait()
        result = optimizer.step()
        reach("update")
        if result.is_left_out and group == groups - 1:
            # The others do not wait for a newcomer that a busy machine has held up (rule G9).
            continue
        assert result, result.why
        net.assert_gradients_of(mean_input(step, result.participants))
        if result.participants == groups:
            steps_with_all += 1
            if not deaths_left:
                break
    return net.state_dict()


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    with es.Manager(backend="nccl", join=sys.argv[3], ignore=["steps_with_all"]) as manager:
        group = int(os.environ["REPLICA_GROUP_ID"])
        dies_as_ordered(manager, group, Path(sys.argv[1]), int(sys.argv[2]), "cuda")
