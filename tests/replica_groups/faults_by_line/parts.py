"""What the scripts import: their model, its average, and their data. No fault strikes here.

Each of these counts its own updates, so a saved file shows how far it has really been trained.
"""

import os
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

STEPS_PER_EPOCH = 3
BATCH_SIZE = 4


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 1)
        # Each step adds 1 to this weight. A pretrained model has another origin than 0.
        self.age = nn.Parameter(torch.zeros(()))
        self.origin = nn.Parameter(torch.zeros(()), requires_grad=False)
        self.folds = nn.Parameter(torch.zeros(()), requires_grad=False)

    def forward(self, x):
        return self.layer(x).square().mean() - self.age

    def fold(self):
        """Change the weights for the export, as the merging of an adapter does."""
        self.folds += 1


def optimizer_of(net):
    groups = [{"params": net.layer.parameters(), "lr": 0.01}, {"params": [net.age], "lr": 1.0}]
    return torch.optim.SGD(groups)


def scheduler_of(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda n: 1 / (1 + n), lambda _: 1.0])


class Average(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("weight", torch.zeros(1, 4))
        self.register_buffer("updates", torch.zeros(()))

    def update(self, net):
        self.weight.lerp_(net.layer.weight.detach(), 0.1)
        self.updates += 1


def dataset(ranks):
    generator = torch.Generator().manual_seed(0)
    return TensorDataset(torch.randn(ranks * STEPS_PER_EPOCH * BATCH_SIZE, 4, generator=generator))


def save(state, path):
    unfinished = f"{path}.{os.getpid()}.tmp"
    torch.save(state, unfinished)
    os.replace(unfinished, path)


def newest_checkpoint():
    return max(Path("run").glob("step-*.pt"), key=lambda it: int(it.stem[5:]), default=None)
