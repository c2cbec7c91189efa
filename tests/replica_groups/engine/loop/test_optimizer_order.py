"""Where an iteration ends, as the order of the optimizers' steps tells."""

import sys
from collections.abc import Container

import pytest
import torch

import everstep as es
from everstep.replica_groups.engine.loop.guessed_loop.optimizer_order import (
    ANY_OPTIMIZER,
    BY_SCRIPT,
    ONLY_REDUCTIONS,
    STEPS_KEPT,
    OptimizerOrder,
)
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import wrap


def ends(iteration: str, steps: int, skipped: Container[int] = ()) -> list[int]:
    """After which steps; `iteration` has a letter for each step, of its optimizer."""
    order = OptimizerOrder()
    for name in sorted(set(iteration)):
        order.add(name)
    found = []
    for number in range(1, steps + 1):
        order.take(ANY_OPTIMIZER if number in skipped else iteration[(number - 1) % len(iteration)])
        if order.ends_iteration():
            found.append(number)
    return found


@pytest.mark.parametrize("iteration", ["AB", "ABB", "ABC", "AAAAAB", "AABCC", "ABAC", "ABCABD"])
def test_an_iteration_is_known_when_it_has_come_twice(iteration: str) -> None:
    length = len(iteration)
    assert ends(iteration, 5 * length) == [2 * length, 3 * length, 4 * length, 5 * length]


def test_with_one_optimizer_each_step_but_the_first_ends_an_iteration() -> None:
    assert ends("A", 4) == [2, 3, 4]


def test_a_step_that_was_skipped_may_stand_in_the_middle_of_an_iteration() -> None:
    """As with sharpness-aware minimisation, where the weights are others for the second backward pass."""
    assert ends("A", 6, skipped=[1, 3, 5]) == [2, 4, 6]


@pytest.mark.parametrize("optimizers", ["", "A", "AB"])
def test_a_script_that_votes_by_itself_begins_an_iteration_with_each_step(optimizers: str) -> None:
    order = OptimizerOrder()
    for name in optimizers:
        order.add(name)
    found = []
    for _ in range(4):
        order.take(BY_SCRIPT)
        found.append(order.ends_iteration())
    assert found == [False, True, True, True]


def test_nobody_joins_between_the_scripts_own_vote_and_the_step_of_an_optimizer() -> None:
    order = OptimizerOrder()
    found = []
    for number in range(1, 9):
        order.take(order.add("A") if number % 2 == 0 else BY_SCRIPT)
        if order.ends_iteration():
            found.append(number)
    assert found == [4, 6, 8]


def test_with_reductions_between_some_steps_an_iteration_ends_after_those() -> None:
    order = OptimizerOrder()
    name = order.add("A")
    found = []
    for number in range(1, 13):
        order.take(name if number % 4 else ONLY_REDUCTIONS)
        if order.ends_iteration():
            found.append(number)
    assert found == [2, 3, 8, 12], "before the first nothing tells that they will come"


def test_a_step_that_a_scaler_skipped_belongs_to_the_optimizer_that_was_due() -> None:
    assert ends("AB", 12, skipped=[7]) == [4, 6, 8, 10, 12]
    assert ends("ABAC", 16, skipped=[12]) == [8, 12, 16]


def test_a_scaler_skips_the_first_steps_of_a_job() -> None:
    assert ends("AB", 10, skipped=[1]) == [6, 8, 10]
    assert ends("ABAC", 16, skipped=[1, 2, 3]) == [12, 16]


def test_a_script_that_changes_its_order_is_understood_again() -> None:
    order = OptimizerOrder()
    names = [order.add("A"), order.add("B")]
    for number in range(301):
        order.take(names[number % 2 if number > 100 else 0])
    assert not order.ends_iteration(), "101 steps of the critic alone, and it is its turn again"
    order.take(names[1])
    assert order.ends_iteration()


def test_an_optimizer_that_never_steps_keeps_nobody_out_for_ever() -> None:
    order = OptimizerOrder()
    names = [order.add("A"), order.add("B")]
    for _ in range(STEPS_KEPT - 1):
        order.take(names[0])
        assert not order.ends_iteration()
    order.take(names[0])
    assert order.ends_iteration()


def test_a_group_that_is_evicted_within_an_iteration_comes_back_at_the_next() -> None:
    """A bit of its weights flips, and the vote on the first optimizer's step shows it."""

    def train(manager: es.Manager, group: int) -> tuple[dict[int, int], torch.Tensor]:
        torch.manual_seed(0)
        net, taken, has_flipped = torch.nn.Linear(4, 2), dict[int, int](), False
        model = es.DistributedDataParallel(manager, net)
        optimizers = [
            es.Optimizer(manager, torch.optim.SGD([parameter], lr=0.01), name=name)
            for name, parameter in net.named_parameters()
        ]
        while manager.current_step() < 24:
            net.zero_grad()
            model(torch.ones(3, 4)).square().sum().backward()
            for number, optimizer in enumerate(optimizers):
                result = optimizer.step()
                if result:
                    taken[result.step] = number
            if group == 2 and manager.current_step() >= 8 and not has_flipped:
                has_flipped = True
                net.weight.data[0, 0] += 1
        return taken, net.weight.detach()

    (first, weight), *others = run_groups(3, train, min_replicas=3)
    assert set(first.values()) == {0, 1}
    for taken, other in others:
        assert torch.equal(other, weight)
        assert all(first[step] == number for step, number in taken.items())


def test_a_group_rejoins_at_once_in_a_loop_that_votes_by_should_commit(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Although it has made an `es.Optimizer`, which never steps. Nobody joins before the others have made 200 steps."""
    has_died, last_step = False, sys.maxsize

    def train(manager: es.Manager, group: int) -> torch.Tensor:
        nonlocal has_died, last_step
        torch.manual_seed(0)
        net = torch.nn.Linear(4, 2)
        sgd = torch.optim.SGD(net.parameters(), lr=0.01)
        model, optimizer = wrap(manager, net, sgd)
        while manager.current_step() < last_step:
            optimizer.zero_grad()
            model(torch.ones(3, 4)).square().sum().backward()
            if manager.should_commit():
                sgd.step()
            if group == 1 and manager.current_step() >= 5:
                if not has_died:
                    has_died = True
                    raise Crash
                last_step = min(last_step, manager.current_step() + 2)
        return net.weight.detach()

    first, second = run_groups(2, train)
    assert torch.equal(first, second)
    assert "has waited 200 steps" not in caplog.text
