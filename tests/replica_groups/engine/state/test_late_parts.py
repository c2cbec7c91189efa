"""What a script makes and registers while it trains gets the job's values in a group that is new."""

import pytest
import torch

import everstep as es
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap
from tests.support.kit.rejoins import with_a_rejoin

X = torch.ones(2, 4)


class Counter:
    def __init__(self):
        self.count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


def register_object(manager, counter):
    manager.register("counter", counter)


def register_functions(manager, counter):
    manager.register_state_dict_fn("counter", counter.load_state_dict, counter.state_dict)


def linear():
    net = torch.nn.Linear(4, 1)
    torch.nn.init.constant_(net.weight, 0.5)
    torch.nn.init.zeros_(net.bias)
    return net


@pytest.mark.parametrize(
    "register",
    [register_object, pytest.param(register_functions, marks=pytest.mark.soak(release=True))],
)
def test_a_part_that_is_registered_after_the_forward_pass_resumes_at_once(register, tmp_path):
    def train(steps):
        counter = None
        with es.Manager() as manager:
            model, optimizer = wrap(manager, linear())
            es.Checkpointer(manager, tmp_path, every_steps=2)
            for _ in manager.steps(steps):
                optimizer.zero_grad()
                loss = model(X).sum()
                if counter is None:
                    counter = Counter()
                    register(manager, counter)
                counter.count += 1
                loss.backward()
                optimizer.step()
        return counter.count

    assert [train(2), train(5)] == [2, 5]


@pytest.mark.soak
def test_an_optimizer_that_is_completed_after_the_backward_pass_resumes(tmp_path):
    def train(folder, steps):
        net = linear()
        with es.Manager() as manager:
            model, optimizer = wrap(manager, net, torch.optim.SGD([net.weight], 0.1, momentum=0.9))
            es.Checkpointer(manager, folder, every_steps=2)
            for _ in manager.steps(steps):
                model.zero_grad()
                model(X).sum().backward()
                if len(optimizer.param_groups) == 1:
                    optimizer.add_param_group({"params": [net.bias]})
                optimizer.step()
        return net.state_dict()

    train(tmp_path / "resumed", 2)
    assert_same_weights([train(tmp_path / "resumed", 5), train(tmp_path / "whole", 5)])


@pytest.mark.soak
def test_an_optimizer_and_its_scheduler_that_are_made_after_the_forward_pass_resume(tmp_path):
    def train(steps):
        net = linear()
        optimizer = None
        with es.Manager() as manager:
            model = es.DistributedDataParallel(manager, net)
            es.Checkpointer(manager, tmp_path, every_steps=2)
            for _ in manager.steps(steps):
                loss = model(X).sum()
                if optimizer is None:
                    optimizer = es.Optimizer(manager, sgd(net))
                    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
                loss.backward()
                optimizer.step()
                scheduler.step()
        return scheduler.last_epoch

    assert [train(2), train(5)] == [2, 5]


def test_a_part_that_is_registered_within_a_step_without_wrappers_resumes(tmp_path):
    def train(steps):
        counter = None
        with es.Manager() as manager:
            es.Checkpointer(manager, tmp_path, every_steps=2)
            for _ in manager.steps(steps):
                if counter is None:
                    counter = Counter()
                    manager.register("counter", counter)
                if manager.should_commit():
                    counter.count += 1
        return counter.count

    assert [train(2), train(5)] == [2, 5]


@pytest.mark.soak
@pytest.mark.parametrize("join", ["run_along", "wait"])
def test_a_part_that_is_registered_after_the_backward_pass_is_taken_over(join):
    def script(run):
        model, optimizer = wrap(run.manager, linear())
        counter = None
        while run.manager.current_step() < run.end:
            optimizer.zero_grad()
            model(X).sum().backward()
            if counter is None:
                counter = Counter()
                run.manager.register("counter", counter)
            counter.count += 1
            run.note(optimizer.step())
        return counter.count

    stayed, rejoined = with_a_rejoin(script, join=join)
    assert rejoined.seen == stayed.seen


@pytest.mark.soak
@pytest.mark.parametrize("replaces_one", [False, True])
def test_plain_values_that_a_group_registers_after_its_first_step_are_taken_over(replaces_one):
    def script(run):
        manager = run.manager
        model, optimizer = wrap(manager, linear())
        if replaces_one:
            manager.register("counter", Counter())
        counter = None
        while manager.current_step() < run.end:
            result = run.note(make_step(model, optimizer, X))
            if manager.current_step() >= 2 and counter is None:
                counter = Counter()
                manager.register("counter", counter)
            if result and counter is not None:
                counter.count += 1
        return counter.count

    stayed, rejoined = with_a_rejoin(script)
    assert rejoined.catch_up_steps
    assert rejoined.seen == stayed.seen
