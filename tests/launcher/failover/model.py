"""The model of the failover tests, and a replay of its committed batches in one process."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

BATCH_SIZE = 2
SAMPLES = 200_000
# No test has more ranks.
RANKS_MAX = 16


class Net(nn.Module):
    """A small regression. Its averaged gradient also shows every rank's samples.

    A node may die before it can log its batch, and that batch may count all the same.
    """

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1)).double()
        self.marks = nn.Parameter(torch.zeros(RANKS_MAX, BATCH_SIZE, dtype=torch.float64))

    def forward(self, x, ids, place):
        error = (self.layers(x) - x.sum(1, keepdim=True).sin()).square().mean()
        return error + (self.marks[place] * (ids + 1)).sum()

    def batches(self, ranks):
        """Return the sample ids of each of so many ranks that have contributed to the gradient."""
        rows = (self.marks.grad * ranks).round().long().tolist()
        return [[mark - 1 for mark in row] for row in rows if any(row)]

    def weights(self):
        return nn.utils.parameters_to_vector(self.layers.parameters()).tolist()


def make_optimizer(net):
    groups = [{"params": net.layers.parameters()}, {"params": [net.marks], "lr": 0.0}]
    return torch.optim.SGD(groups, lr=0.01, momentum=0.5)


def make_data():
    x = torch.randn(SAMPLES, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    return TensorDataset(x, torch.arange(SAMPLES))


def replay(steps):
    """Return the weights after these steps, each of which is a list of batches."""
    net, data = Net(), make_data()
    optimizer = make_optimizer(net)
    for batches in steps:
        optimizer.zero_grad()
        for ids in batches:
            (net(*data[ids], place=0) / len(batches)).backward()
        optimizer.step()
    return net.weights()
