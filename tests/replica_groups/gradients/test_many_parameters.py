"""Four times as many parameter tensors take four times as many calls, not sixteen times."""

import sys
from collections.abc import Callable

import pytest
import torch

import everstep as es
from everstep.torch_private.modules import load_module_state
from tests.support.kit.loop import wrap

FEW = 150


class Experts(torch.nn.Module):
    def __init__(self, count: int) -> None:
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(2)
        self.experts = torch.nn.ModuleList(torch.nn.Linear(2, 2) for _ in range(count))

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        batch = self.norm(batch)
        return torch.stack([expert(batch) for expert in self.experts]).sum()


def calls_of(action: Callable[[], object]) -> int:
    """Count the calls of this thread. Unlike a time, that does not depend on the machine."""
    calls = 0

    def count(*_: object) -> None:
        nonlocal calls
        calls += 1

    before = sys.getprofile()
    sys.setprofile(count)
    try:
        action()
    finally:
        sys.setprofile(before)
    return calls


def first_step_and_load(count: int) -> tuple[int, int]:
    net = Experts(count)
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net)

        def step() -> None:
            optimizer.zero_grad()
            model(torch.randn(3, 2)).backward()
            optimizer.step()

        # This is how a joiner, and a job that resumes, load the module.
        return calls_of(step), calls_of(lambda: model._load(net.state_dict()))


@pytest.mark.soak
def test_the_first_step_and_a_joiners_load_are_linear_in_the_number_of_tensors() -> None:
    first_step_and_load(1)  # for what is imported on the way
    few, many = first_step_and_load(FEW), first_step_and_load(4 * FEW)
    assert many[0] < 4.2 * few[0]
    assert many[1] < 4.2 * few[1]


def test_a_wide_module_is_loaded_as_torch_loads_it() -> None:
    source, ours = Experts(FEW), Experts(FEW)
    source(torch.randn(3, 2))
    state = source.state_dict()
    load_module_state(ours, state)
    torch.testing.assert_close(ours.state_dict(), state, rtol=0, atol=0)
    state["experts.7.bias"] = torch.ones(3)
    state["experts.8.extra"] = state.pop("experts.8.bias")
    wrong = r"mismatch for experts.7.bias.*Missing .*experts.8.bias.*Unexpected .*experts.8.extra"
    with pytest.raises(RuntimeError, match=wrong):
        load_module_state(ours, state)
