"""Groups may make different numbers of backward passes in a step, as one that has rejoined does."""

import pytest
import torch

from tests.replica_groups.loops.rejoins import wait_for_joiner
from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, wrap

LIMIT = 5.0


@pytest.fixture(params=["wait", pytest.param("run_along", marks=pytest.mark.soak)], autouse=True)
def join(request, monkeypatch):
    monkeypatch.setenv("EVERSTEP_JOIN", request.param)
    return request.param


def test_an_extra_pass_counts_and_all_step_with_its_groups_clipped_gradient():
    # Each pass adds its number to the gradient. Only the first step has equally many.
    passes = [[[1, 1], [1, 1, 2], [1], [], [1, 1, 9]], [[1, 1], [1, 1], [1, 2, 1], [2], [1, 1]]]

    def script(manager, group):
        net = torch.nn.Linear(1, 1, bias=False)
        model, optimizer = wrap(manager, net)
        gradients = []
        for numbers in passes[group]:
            optimizer.zero_grad()
            for number in numbers:
                model(torch.full((1,), float(number))).backward()
            if numbers:
                torch.nn.utils.clip_grad_value_(net.parameters(), LIMIT)
            assert optimizer.step().participants == 2
            gradients.append(net.weight.grad.item())
        return gradients

    assert run_groups(2, script) == [[2.0, 4.0, 4.0, 2.0, LIMIT]] * 2


def leftover(manager, group, folder):
    """An epoch has seven batches and a step has three, so the last counts in the next epoch."""
    marker = folder / f"started {group} {manager._engine.participant.group_place()[0]}"
    dies = group == 1 and not marker.exists()
    marker.touch()
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
    if manager._engine.participant.group_place()[1] > 1:
        # Its buffers are sent before each pass, which several ranks must stop in time.
        net.insert(1, torch.nn.BatchNorm1d(4))
    model, optimizer = wrap(manager, net)
    weights = {}
    batch = 0
    # The job ends when both groups have contributed to so many steps.
    while manager.batches_committed() - manager.current_step() < 10:
        model(torch.randn(2, 4)).square().mean().backward()
        batch = (batch + 1) % 7
        if batch in (3, 6):
            torch.nn.utils.clip_grad_norm_(net.parameters(), 0.1)
            result = optimizer.step()
            optimizer.zero_grad()
            assert result or group == 1
            if result and not result.ran_along:
                weights[result.step] = [it.detach().clone() for it in net.parameters()]
            if dies and result.step == 2:
                raise Crash
            if result.participants == 1 and group == 0:
                wait_for_joiner(manager)
    return weights


@pytest.mark.parametrize("on", [None, pytest.param(Processes(ranks=2), marks=pytest.mark.soak)])
def test_a_group_that_rejoins_at_another_place_in_the_epoch_trains_on(on, join, tmp_path):
    stayed, *_, rejoined = run_groups(2, leftover, tmp_path, on=on, join=join)
    assert len(rejoined) == 8
    for step, weights in rejoined.items():
        assert_same_weights([stayed[step], weights])
