"""Settings in a parameter group that are no plain numbers, as configuration libraries give them."""

from collections import UserList

import torch

import everstep as es
from tests.kit.groups import Crash, run_groups
from tests.kit.loop import assert_same_weights, make_step, wrap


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


def test_a_group_that_returns_takes_over_a_configured_list_and_a_dtype():
    crashed = []

    def script(manager, group):
        def crash_once(step):
            if group == 1 and step == 3 and not crashed:
                crashed.append(step)
                raise Crash

        return train(manager, 6, crash_once)

    survivor, returned = run_groups(2, script, min_replicas=2)
    assert crashed
    assert_same_weights([survivor, returned])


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
