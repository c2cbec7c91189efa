"""One model and its data, trained in three ways: by Everstep, by torch's DDP, and by a replay."""

import contextlib
import copy
import dataclasses
import json

import torch
from torch import nn
from torch.utils.data import TensorDataset

BATCH_SIZE = 4


@dataclasses.dataclass(frozen=True)
class Recipe:
    steps: int = 6
    # None: every process draws initial weights of its own.
    seed: int | None = 0
    batches_a_step: int = 1
    # False: the gradients are averaged after every pass.
    no_sync: bool = True
    batch_norm: bool = False
    # A branch that only some batches take, and one that none does.
    unused: bool = False
    # With 600, the gradients fill two buckets.
    width: int = 8


class Net(nn.Module):
    def __init__(self, recipe):
        super().__init__()
        self.first = nn.Linear(3, recipe.width)
        self.norm = nn.BatchNorm1d(recipe.width) if recipe.batch_norm else nn.Identity()
        self.early = nn.Linear(recipe.width, recipe.width)
        self.late = nn.Linear(recipe.width, recipe.width)
        self.last = nn.Linear(recipe.width, 1)
        self.rare = nn.Linear(3, 1) if recipe.unused else None
        self.never = nn.Linear(3, 1) if recipe.unused else None

    def forward(self, x):
        hidden = self.early(self.norm(self.first(x)).tanh()).tanh()
        out = self.last(self.late(hidden).tanh())
        return out + self.rare(x) if self.rare is not None and x[0, 0] > 1.0 else out


def make_net(recipe):
    torch.seed() if recipe.seed is None else torch.manual_seed(recipe.seed)
    return Net(recipe)


def make_optimizer(net):
    """Its decay shows a gradient of zeros where there should be none."""
    return torch.optim.SGD(net.parameters(), lr=0.02, momentum=0.9, weight_decay=0.1)


def make_data():
    x = torch.randn(4096, 3, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, x.sum(1, keepdim=True).sin(), torch.arange(len(x)))


def accumulate(model, batches, no_sync=True):
    """Make the backward passes of one step. `model` is Everstep's DDP, or torch's."""
    for number, (x, y, _) in enumerate(batches, start=1):
        is_averaged = number == len(batches) or not no_sync
        with contextlib.nullcontext() if is_averaged else model.no_sync():
            (nn.functional.mse_loss(model(x), y) / len(batches)).backward()


def weights_of(state):
    """Return the state without BatchNorm's statistics, which each rank has for itself."""
    return {name: value for name, value in state.items() if "running" not in name}


def replay(recipe, initial, steps):
    """Return the state after these steps. Each is a list of every rank's batches of sample ids."""
    data, net = make_data(), Net(recipe)
    net.load_state_dict(initial)
    optimizer = make_optimizer(net)
    for ranks in steps:
        optimizer.zero_grad()
        copies = [copy.deepcopy(net) for _ in ranks]
        for own, batches in zip(copies, ranks, strict=True):
            for ids in batches:
                x, y, _ = data[ids]
                (nn.functional.mse_loss(own(x), y) / len(batches) / len(ranks)).backward()
        for name, parameter in net.named_parameters():
            found = [own.get_parameter(name).grad for own in copies]
            found = [gradient for gradient in found if gradient is not None]
            parameter.grad = sum(found) if found else None
        for name, buffer in net.named_buffers():
            buffer.copy_(copies[0].get_buffer(name))
        optimizer.step()
    return net.state_dict()


def committed(folder):
    """Return the batches of each step by rank, the main rank's first; and each step's main ranks."""
    batches, mains = {}, {}
    for file in sorted(folder.glob("steps-*")):
        for step, ids, is_main in map(json.loads, file.read_text().splitlines()):
            of_step = batches.setdefault(step, [])
            of_step.insert(0 if is_main else len(of_step), ids)
            mains.setdefault(step, []).extend([file.name.removeprefix("steps-")] * is_main)
    assert sorted(batches) == list(range(len(batches))), "a step is missing"
    return [batches[step] for step in sorted(batches)], [mains[step] for step in sorted(mains)]
