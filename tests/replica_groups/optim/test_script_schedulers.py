"""A scheduler that the script steps itself keeps to the job's steps, in every group."""

import gc

import pytest
import torch
from torch.optim.lr_scheduler import ExponentialLR, LRScheduler

import everstep as es
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.kit.rejoins import with_a_rejoin


def make(manager):
    """Return the module, its scheduler, and a function that commits or aborts a step."""
    net = torch.nn.Linear(1, 1)
    model, optimizer = wrap(manager, net)

    def step(*, is_good):
        optimizer.zero_grad()
        model(torch.ones(1, 1)).square().mean().backward()
        if not is_good:
            manager.report_error(ValueError("a bad batch"))
        return optimizer.step()

    return net, ExponentialLR(optimizer, 0.999), step


@pytest.mark.parametrize("is_per_step", [True, False])
def test_a_joiner_whose_first_step_aborts_keeps_the_schedule_of_the_others(is_per_step):
    """A script that is not `is_per_step` ends an epoch with each aborted step."""

    def script(run):
        net, scheduler, step = make(run.manager)
        while run.manager.current_step() < run.end:
            is_first_of_joiner = run.has_rejoined and not run.life.steps
            result = run.note(step(is_good=not is_first_of_joiner))
            if is_per_step or (not result and result.step > 0):
                scheduler.step()
        return scheduler.last_epoch, net.state_dict()

    older, joiner = with_a_rejoin(script, join="wait")
    assert joiner.seen[0] == older.seen[0] > 0
    assert_same_weights([older.seen[1], joiner.seen[1]])


def train(folder, epochs, *, is_per_step):
    """Make one start of a job. Each epoch lists which of its steps are good."""
    with es.Manager() as manager:
        _, scheduler, step = make(manager)
        es.Checkpointer(manager, folder)
        for epoch in epochs:
            for is_good in epoch:
                step(is_good=is_good)
                if is_per_step:
                    scheduler.step()
            if not is_per_step:
                scheduler.step()
    return scheduler.last_epoch


def test_an_abort_before_the_first_commit_of_a_start_does_not_advance_the_schedule(tmp_path):
    assert train(tmp_path, [[False, False, True]], is_per_step=True) == 1
    assert train(tmp_path, [[False, True]], is_per_step=True) == 2


def test_an_epoch_that_ends_with_an_abort_advances_its_schedule_even_after_a_resume(tmp_path):
    assert train(tmp_path, [[False, True, False], [True]], is_per_step=False) == 2
    assert train(tmp_path, [[False], [True, True]], is_per_step=False) == 4


def test_a_script_may_step_its_scheduler_more_often_after_a_resume(tmp_path):
    assert train(tmp_path, [[True, True]], is_per_step=False) == 1
    assert train(tmp_path, [[True, False, True]], is_per_step=True) == 3


@pytest.mark.parametrize(
    ("epochs", "count", "is_wrong"),
    [
        # The first epoch suggests a step of the scheduler after every step.
        ([[True], [True, False], [True, True]], 2, True),
        # The first epoch suggests the opposite.
        ([[True, True], [False], [True], [True]], 4, True),
        ([[True], [False], [True], [True]], 3, False),
        ([[True, True], [True, False], [True, True]], 3, False),
    ],
)
def test_an_interval_that_proves_wrong_after_an_abort_is_named(
    epochs, count, is_wrong, tmp_path, caplog
):
    assert train(tmp_path, epochs, is_per_step=False) == count
    assert caplog.text.count("only after a step that has committed") == is_wrong


def test_a_rate_that_the_script_sets_after_a_first_step_that_aborted_is_kept():
    with es.Manager() as manager:
        _, scheduler, step = make(manager)
        step(is_good=False)
        scheduler.optimizer.param_groups[0]["lr"] = 0.5
        step(is_good=True)
        assert scheduler.optimizer.param_groups[0]["lr"] == 0.5


def test_a_scheduler_is_resumed_though_the_script_has_frozen_the_garbage_collector(tmp_path):
    def three_steps():
        with es.Manager() as manager:
            _, scheduler, step = make(manager)
            es.Checkpointer(manager, tmp_path)
            gc.freeze()
            for _ in range(3):
                step(is_good=True)
                scheduler.step()
            assert gc.get_freeze_count() > 0
        return scheduler.last_epoch

    try:
        assert [three_steps(), three_steps()] == [3, 6]
    finally:
        gc.unfreeze()


class WarmUp(LRScheduler):
    """Holds the scheduler that follows it, as PyPI's warmup-scheduler does."""

    def __init__(self, optimizer):
        self.after = ExponentialLR(optimizer, 0.5)
        super().__init__(optimizer)

    def step(self):
        self.last_epoch += 1
        if self.last_epoch > 1:
            self.after.step()


class FromTable(LRScheduler):
    def __init__(self, optimizer):
        self.table = torch.linspace(0.1, 0.01, 10)
        super().__init__(optimizer)

    def get_lr(self):
        return [float(self.table[self.last_epoch])]


class AroundSGD(torch.optim.Optimizer):
    """Shares the parameter groups of the optimizer within it, as timm's Lookahead does."""

    def __init__(self, parameters, lr):
        self.base = torch.optim.SGD(parameters, lr=lr)
        super().__init__(self.base.param_groups, self.base.defaults)
        self.param_groups = self.base.param_groups

    def step(self, closure=None):
        return self.base.step(closure)

    def load_state_dict(self, state):
        self.base.load_state_dict(state)
        self.param_groups = self.base.param_groups


def halving(optimizer):
    return ExponentialLR(optimizer, 0.5)


def sgd_with_a_tensor(parameters, lr):
    return torch.optim.SGD(parameters, lr=torch.tensor(lr))


@pytest.mark.parametrize(
    ("make_optimizer", "make_scheduler"),
    [
        (torch.optim.SGD, WarmUp),
        pytest.param(torch.optim.SGD, FromTable, marks=pytest.mark.soak(release=True)),
        (AroundSGD, halving),
        pytest.param(sgd_with_a_tensor, halving, marks=pytest.mark.soak(release=True)),
    ],
)
def test_through_aborts_and_a_resume_the_weights_are_those_of_plain_torch(
    make_optimizer, make_scheduler, tmp_path
):
    def setup():
        torch.manual_seed(0)
        net = torch.nn.Linear(1, 1)
        inner = make_optimizer(net.parameters(), lr=0.1)
        return net, inner, make_scheduler(inner)

    expected, inner, scheduler = setup()
    for _ in range(6):
        make_step(expected, inner, torch.ones(1, 1))
        scheduler.step()

    for _start in range(2):
        with es.Manager() as manager:
            net, inner, scheduler = setup()
            model, optimizer = wrap(manager, net, inner)
            es.Checkpointer(manager, tmp_path)
            for is_good in (True, True, False, True):
                manager.start_step()
                if not is_good:
                    manager.report_error(ValueError("a bad batch"))
                make_step(model, optimizer, torch.ones(1, 1))
                scheduler.step()
    assert_same_weights([expected.state_dict(), net.state_dict()])


def test_a_learning_rate_that_the_script_holds_as_a_tensor_still_acts_after_a_resume(tmp_path):
    for _start in range(2):
        with es.Manager() as manager:
            net, lr = torch.nn.Linear(1, 1), torch.tensor(0.1)
            model, optimizer = wrap(manager, net, torch.optim.SGD(net.parameters(), lr=lr))
            es.Checkpointer(manager, tmp_path)
            make_step(model, optimizer, torch.ones(1, 1))
    assert optimizer.param_groups[0]["lr"] is lr


def test_a_resume_leaves_a_tensor_alone_from_which_the_script_computes_its_rate(tmp_path):
    for _start in range(2):
        with es.Manager() as manager:
            net, base = torch.nn.Linear(1, 1), torch.tensor(1.0)
            model, optimizer = wrap(manager, net, torch.optim.SGD(net.parameters(), lr=base))
            es.Checkpointer(manager, tmp_path)
            manager.start_step()
            optimizer.param_groups[0]["lr"] = base * 0.25
            make_step(model, optimizer, torch.ones(1, 1))
    assert base == 1.0
