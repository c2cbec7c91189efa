"""What the scripts import: their model and their data. No fault strikes here.

The model counts its own updates, so a saved file shows how far it has really been trained.
"""

import os
from pathlib import Path

import torch
from torch import nn

# An epoch has this many steps while all groups are there.
STEPS_PER_EPOCH = 3
GLOBAL_BATCH_SIZE = 16
SAMPLES = torch.arange(STEPS_PER_EPOCH * GLOBAL_BATCH_SIZE)
INPUTS = torch.randn(len(SAMPLES), 4, generator=torch.Generator().manual_seed(0))
VALIDATION = list(torch.full((8,), 1 / 8).split(1))
# The validation of each epoch gives this score. The last three epochs are those of a resumed run.
SCORES = (1, 3, 2, 2, 1, 2)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 1)
        # Each step adds 1 to `age`, and to the entry of `uses` for each of its samples.
        self.age = nn.Parameter(torch.zeros(()))
        self.uses = nn.Parameter(torch.zeros(len(SAMPLES)))
        # A pretrained model has another origin than 0.
        self.origin = nn.Parameter(torch.zeros(()), requires_grad=False)
        self.folds = nn.Parameter(torch.zeros(()), requires_grad=False)

    def forward(self, samples):
        return self.layer(INPUTS[samples]).square().mean() - self.age - self.uses[samples].sum()

    def fold(self):
        """Change the weights for the export, as the merging of an adapter does."""
        self.folds += 1


def optimizer_of(net):
    def undo_averaging(*_):
        for gradient in (net.age.grad, net.uses.grad):
            gradient.div_(gradient[gradient != 0].abs().min()).round_()

    counters = {"params": [net.age, net.uses], "lr": 1.0}
    optimizer = torch.optim.SGD([{"params": net.layer.parameters(), "lr": 0.01}, counters])
    optimizer.register_step_pre_hook(undo_averaging)
    return optimizer


def scheduler_of(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda n: 1 / (1 + n), lambda _: 1.0])


def measure(epoch, batch):
    return SCORES[epoch] * batch.sum()


def state_of(**values):
    return {
        name: it.state_dict() if hasattr(it, "state_dict") else it for name, it in values.items()
    }


def save(state, path):
    unfinished = f"{path}.{os.getpid()}.tmp"
    torch.save(state, unfinished)
    os.replace(unfinished, path)


def newest_checkpoint():
    return max(Path("run").glob("step-*.pt"), key=lambda it: int(it.stem[5:]), default=None)
