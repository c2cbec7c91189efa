"""Settings in a parameter group that are no plain numbers, as configuration libraries give them."""

from collections import UserList

import pytest
import torch

import everstep as es
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap


class ConfiguredList(UserList):
    """Like Hydra's ListConfig, this is a sequence that is no list."""


class MomentumOfAnyPrecision(torch.optim.Optimizer):
    def __init__(self, parameters, *, betas, dtype):
        super().__init__(parameters, {"lr": 0.1, "betas": betas, "dtype": dtype})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                zeros = torch.zeros_like(weight, dtype=group["dtype"])
                momentum = self.state[weight].setdefault("momentum", zeros)
                momentum.mul_(group["betas"][0]).add_(weight.grad)
                weight.sub_(group["lr"] * momentum)


def train(manager, steps, before_step=lambda step: None):
    net = torch.nn.Linear(4, 1)
    torch.nn.init.ones_(net.weight)
    torch.nn.init.zeros_(net.bias)
    inner = MomentumOfAnyPrecision(
        net.parameters(), betas=ConfiguredList([0.9, 0.95]), dtype=torch.float64
    )
    model, optimizer = wrap(manager, net, inner)
    for step in manager.steps(steps):
        before_step(step)
        make_step(model, optimizer, torch.full((2, 4), 0.1))
    return net.state_dict()


def test_a_resume_keeps_a_configured_list_and_a_dtype(tmp_path):
    with es.Manager() as manager:
        undisturbed = train(manager, steps=6)
    for steps in (3, 6):
        with es.Manager() as manager:
            es.Checkpointer(manager, tmp_path)
            resumed = train(manager, steps)
    assert_same_weights([undisturbed, resumed])


def test_a_group_that_rejoins_takes_over_a_configured_list_and_a_dtype():
    crashed = []

    def script(manager, group):
        def crash_once(step):
            if group == 1 and step == 3 and not crashed:
                crashed.append(step)
                raise Crash

        return train(manager, 6, crash_once)

    survivor, rejoined = run_groups(2, script, min_replicas=2)
    assert crashed
    assert_same_weights([survivor, rejoined])


def adam(net, betas):
    return torch.optim.Adam([{"params": net.parameters(), "betas": ConfiguredList(betas)}])


def test_diloco_and_a_registered_optimizer_keep_such_settings_too(tmp_path):
    def of_any_precision(parameters):
        betas = ConfiguredList([0.9, ConfiguredList([0.95])])
        return MomentumOfAnyPrecision(parameters, betas=betas, dtype=torch.float64)

    for _start in range(2):
        with es.Manager() as manager:
            net = torch.nn.Linear(4, 1)
            inner = of_any_precision(net.parameters())
            diloco = es.DiLoCo(manager, net, inner, sync_every=1, outer_optimizer=of_any_precision)
            es.Checkpointer(manager, tmp_path)
            for _step in range(3):
                inner.zero_grad()
                net(torch.ones(2, 4)).mean().backward()
                diloco.step()
            last_step = manager.current_step()
    assert last_step == 6
    for optimizer in (inner, diloco.outer_optimizer):
        (group,) = optimizer.param_groups
        assert (group["betas"], group["dtype"]) == ([0.9, [0.95]], torch.float64)


def test_an_edited_configured_list_that_the_checkpoint_overrules_is_named(tmp_path, caplog):
    for betas in ([0.9, 0.95], [0.8, 0.95]):
        with es.Manager() as manager:
            net = torch.nn.Linear(4, 1)
            model, optimizer = wrap(manager, net, adam(net, betas))
            es.Checkpointer(manager, tmp_path)
            make_step(model, optimizer, torch.ones(2, 4))
    assert "betas=[0.8, 0.95] (the job has [0.9, 0.95])" in caplog.text


class OwnStepSize(torch.optim.Optimizer):
    """Computes its step size by itself, as the Adafactor of transformers does."""

    def __init__(self, parameters, **settings):
        super().__init__(parameters, settings)

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            weight.sub_(0.01 * weight.grad)


NO_NUMBERS = pytest.mark.parametrize(
    "lr", [None, "auto", [0.1, 0.2], torch.tensor([0.1, 0.2])], ids=str
)


@NO_NUMBERS
def test_a_second_optimizer_steps_though_its_learning_rate_is_no_number(lr):
    net = torch.nn.Linear(4, 1)
    before = net.bias.item()
    with es.Manager() as manager:
        model, first = wrap(manager, net, OwnStepSize([net.weight], lr=lr))
        second = es.Optimizer(manager, OwnStepSize([net.bias], lr=lr), name="second")
        model(torch.ones(1, 4)).sum().backward()
        assert first.step()
        assert second.step()
    assert net.bias.item() == pytest.approx(before - 0.01)


@NO_NUMBERS
def test_an_update_of_a_registered_module_joins_though_the_learning_rate_is_no_number(lr):
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        manager.register("net", net)
        net(torch.ones(1, 4)).sum().backward()
        OwnStepSize(net.parameters(), lr=lr).step()
        assert manager.is_participating()


def test_groups_that_take_over_a_setting_keep_the_entries_that_are_no_numbers():
    def script(manager, group):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net, OwnStepSize(net.parameters(), lr=None))
        for step in manager.steps(3):
            if step == 1:
                optimizer.param_groups[0]["betas"] = (None, 0.5 + group / 4)
            make_step(model, optimizer, torch.ones(1, 4))
        return optimizer.param_groups[0]["betas"]

    assert run_groups(2, script) in ([(None, 0.5)] * 2, [(None, 0.75)] * 2)
