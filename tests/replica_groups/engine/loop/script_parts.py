"""Parts of the tests' training scripts: batches, a scheduler, a crash and a copy of the weights."""

import threading

import torch

from tests.support.kit.groups import Crash


def weights_of(net):
    return [parameter.detach().clone() for parameter in net.parameters()]


def batch(step, group):
    return torch.randn(4, 4, generator=torch.Generator().manual_seed(2 * step + group))


def crash_once():
    """Return a function that crashes the first time that it is called with True."""
    has_crashed = threading.Event()

    def crash(is_due):
        if is_due and not has_crashed.is_set():
            has_crashed.set()
            raise Crash

    return crash


class ByEpoch:
    """A scheduler in the manner of timm's, which is no subclass of torch's."""

    def __init__(self, optimizer):
        self._optimizer = optimizer
        self._calls = 0

    def step(self, epoch):
        self._calls += 1
        self._optimizer.param_groups[0]["lr"] = 0.1 / self._calls

    def state_dict(self):
        return {"calls": self._calls}

    def load_state_dict(self, state):
        self._calls = state["calls"]
