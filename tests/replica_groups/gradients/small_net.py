"""A small network and its training loop, which give the same weights in every process."""

from typing import Any

import torch

from tests.support.kit.loop import make_step


def make_net() -> torch.nn.Sequential:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))


def train(model: torch.nn.Module, optimizer: Any, steps: int = 3) -> None:
    for step in range(steps):
        x = torch.randn(8, 4, generator=torch.Generator().manual_seed(step))
        result = make_step(model, optimizer, x)
        assert result is None or result.committed, result.why
