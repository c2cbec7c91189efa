"""A step that a GradScaler skips leaves no NaN in the buffers, and keeps those that are finite."""

import contextlib
import copy
import math

import pytest
import torch

import everstep as es
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights, wrap

GOOD = torch.arange(16.0).view(4, 4).sin()
BAD = GOOD * math.inf


class Net(torch.nn.Module):
    """It has a layer for each of two inputs, so one layer may stay finite."""

    def __init__(self):
        super().__init__()
        self.left = torch.nn.BatchNorm1d(4)
        self.right = torch.nn.BatchNorm1d(4)
        self.left.register_buffer("mask", torch.full((4, 4), -math.inf).triu(1))

    def forward(self, x):
        return self.left(GOOD), self.right(x)


def loss_of_both(left, right):
    return (left * right).mean()


def loss_of_each(left, right):
    """The first parameter's gradient is finite, whatever the right layer gets."""
    return left.mean() + right.square().mean()


def scaled_step(model, optimizer, scaler, *batches, loss=loss_of_both, has_no_sync=False):
    optimizer.zero_grad()
    for number, x in enumerate(batches, start=1):
        accumulates = has_no_sync and number < len(batches)
        with model.no_sync() if accumulates else contextlib.nullcontext():
            scaler.scale(loss(*model(x))).backward()
    scaler.step(optimizer)
    scaler.update()


def set_up(manager, **options):
    net = Net()
    scaler = torch.amp.GradScaler("cpu", **options)
    manager.register("scaler", scaler)
    return net, (*wrap(manager, net), scaler)


def buffers(layer):
    return [it.clone() for it in layer.buffers()]


def assert_has_seen(layer, *batches):
    plain = torch.nn.BatchNorm1d(4)
    for x in batches:
        plain(x)
    assert_same_weights([buffers(plain), buffers(layer)[:3]])


@pytest.mark.parametrize("has_no_sync", [False, True])
def test_only_the_layer_with_nan_is_restored_and_before_the_script_can_save_it(has_no_sync):
    with es.Manager() as manager:
        net, training = set_up(manager)
        scaled_step(*training, GOOD)
        scaled_step(*training, GOOD, BAD, GOOD, has_no_sync=has_no_sync)
        assert_has_seen(net.right, GOOD)
        assert_has_seen(net.left, *[GOOD] * 4)
        scaled_step(*training, GOOD)
        assert manager.current_step() == 2
        assert_has_seen(net.right, GOOD, GOOD)


def test_an_overflow_of_the_gradients_alone_keeps_the_statistics_as_under_ddp():
    with es.Manager() as manager:
        net, training = set_up(manager, init_scale=1e38)
        for _ in range(2):
            scaled_step(*training, GOOD, loss=lambda *outputs: 1e9 * loss_of_both(*outputs))
        assert manager.current_step() == 0
        assert_has_seen(net.right, GOOD, GOOD)


def test_a_step_that_commits_keeps_an_infinity_that_the_model_writes():
    with es.Manager() as manager:
        net, training = set_up(manager)
        net.left.register_forward_hook(lambda layer, *_: layer.mask.fill_(-math.inf).new_ones(4))
        scaled_step(*training, GOOD)
        assert manager.current_step() == 1
        assert net.left.mask.isinf().all()


def one_rank_meets_nan(manager, group, victim):
    """Return the statistics with which this rank validates after the skipped step."""
    rank, _ = manager._engine.participant.group_place()
    net, training = set_up(manager)
    model, optimizer, _ = training
    scaled_step(*training, GOOD)
    is_victim = (manager.participating_rank(), rank) == victim
    scaled_step(*training, BAD if is_victim else GOOD, GOOD, loss=loss_of_each)
    optimizer.zero_grad()
    model.eval()(GOOD)
    validated = copy.deepcopy(net.right)
    scaled_step(model.train(), *training[1:], GOOD)
    assert all(it.isfinite().all() for it in net.right.buffers())
    return validated


def test_the_first_groups_nan_reaches_no_other_groups_validation():
    for layer in run_groups(2, one_rank_meets_nan, (0, 0)):
        assert_has_seen(layer, GOOD)


@pytest.mark.soak
@pytest.mark.parametrize(("victim", "batches"), [((0, 0), 1), ((1, 1), 3)])
def test_no_rank_of_any_group_keeps_a_nan(victim, batches):
    for layer in run_groups(2, one_rank_meets_nan, victim, on=Processes(ranks=2)):
        assert_has_seen(layer, *[GOOD] * batches)
