"""An optimizer's state keeps its types and bits, and an edited setting is used or mentioned."""

import pytest
import torch
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    LambdaLR,
    OneCycleLR,
    ReduceLROnPlateau,
    StepLR,
)

import everstep as es
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import make_step, wrap


class Momentum(torch.optim.Optimizer):
    """Keeps state of other types than its parameters have."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            if not state:
                state["momentum"] = torch.zeros_like(parameter, dtype=torch.float32)
                state["more"] = {"counts": [torch.tensor(1001)], "kind": "plain"}
            state["momentum"].mul_(0.9).add_(parameter.grad.float() / 3)
            parameter.sub_(0.01 * state["momentum"])


def make(manager):
    net = torch.nn.Linear(4, 4, bias=False).bfloat16()
    torch.nn.init.constant_(net.weight, 0.3)
    model, optimizer = wrap(manager, net, Momentum(net.parameters()))

    def step():
        return make_step(model, optimizer, torch.ones(2, 4).bfloat16())

    def described():
        state = optimizer.state[net.weight]
        return state["momentum"].dtype, state["momentum"].tolist(), repr(state["more"])

    return step, described


def test_state_of_other_types_than_the_weights_comes_back_from_a_file_as_it_was(tmp_path):
    def start(folder, steps):
        with es.Manager() as manager:
            step, described = make(manager)
            es.Checkpointer(manager, tmp_path / folder)
            while manager.current_step() < steps:
                step()
            return described()

    start("in two parts", 2)
    assert start("in two parts", 4) == start("in one", 4)


def test_a_group_that_rejoins_has_that_state_as_the_others_have_it():
    deaths = [1]

    def script(manager, group):
        step, described = make(manager)
        while True:
            result = step()
            if group in deaths and result.step == 2:
                deaths.clear()
                raise Crash
            if result.step > 3 and result.participants == 2:
                return described()

    stayed, rejoined = run_groups(2, script)
    assert rejoined == stayed


def start(folder, steps, lr=0.1, schedule=lambda sgd: None, then=lambda sgd, step: None):
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        sgd = torch.optim.SGD(net.parameters(), lr=lr, momentum=0.9)
        scheduler = schedule(sgd)
        model, optimizer = wrap(manager, net, sgd)
        es.Checkpointer(manager, folder)
        for step in manager.steps(steps):
            then(sgd, step)
            optimizer.zero_grad()
            model(torch.ones(2, 4)).sum().backward()
            optimizer.step()
            if isinstance(scheduler, ReduceLROnPlateau):
                scheduler.step(1.0)
            elif scheduler is not None:
                scheduler.step()
    return sgd.param_groups[0]["lr"]


def test_an_edited_learning_rate_applies_once(tmp_path, caplog):
    caplog.set_level("INFO")
    start(tmp_path, 2, then=lambda sgd, step: sgd.param_groups[0].update(lr=0.05))

    assert [start(tmp_path, steps, lr=0.5) for steps in (3, 4)] == pytest.approx([0.25, 0.25])
    assert caplog.text.count("edits apply: optimizer.lr=0.5 (the checkpoint has 0.1)") == 1
    assert "not used" not in caplog.text


def test_a_longer_schedule_applies_and_a_shorter_one_is_mentioned(tmp_path, caplog):
    def cosine(length):
        return lambda sgd: CosineAnnealingLR(sgd, length)

    expected = [start(tmp_path / str(it), it, lr=0.2, schedule=cosine(20)) for it in (6, 8)]
    start(tmp_path / "job", 4, schedule=cosine(10))
    rates = [start(tmp_path / "job", *it) for it in ((6, 0.2, cosine(20)), (8, 0.2, cosine(5)))]

    assert rates == pytest.approx(expected)
    assert caplog.text.count("not used") == 1
    assert "CosineAnnealingLR.T_max=5 (the job has 20)" in caplog.text


def test_an_edited_rate_applies_to_a_schedule_that_reads_the_jobs_step(tmp_path):
    def train(steps, lr):
        net = torch.nn.Linear(4, 1)
        with es.Manager() as manager:
            sgd = torch.optim.SGD(net.parameters(), lr=lr)
            model, optimizer = wrap(manager, net, sgd)
            es.Checkpointer(manager, tmp_path)
            is_built = False
            scheduler = LambdaLR(sgd, lambda _: 0.5 ** manager.current_step() if is_built else 1)
            is_built = True
            for _ in manager.steps(steps):
                make_step(model, optimizer, torch.ones(2, 4))
                scheduler.step()
        return sgd.param_groups[0]["lr"]

    train(2, 1.0)
    assert train(3, 8.0) == 1.0


def test_a_learning_rate_that_is_set_as_the_log_says_is_used(tmp_path, caplog):
    def set_it(sgd, step):
        sgd.param_groups[0]["lr"] = 0.5

    start(tmp_path, 1)
    assert start(tmp_path, 2, lr=0.5, then=set_it) == 0.5
    caplog.clear()
    start(tmp_path, 3, lr=0.5, then=set_it)
    assert "not used" not in caplog.text


def test_a_learning_rate_from_the_scripts_own_checkpoint_is_not_mentioned(tmp_path, caplog):
    start(tmp_path, 2)
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        optimizer.load_state_dict(torch.optim.SGD(model.parameters(), lr=0.05).state_dict())
        es.Checkpointer(manager, tmp_path)
        assert manager.current_step() == 2
    assert "not used" not in caplog.text


def test_edits_that_cannot_be_replayed_leave_the_checkpoints_settings(tmp_path, caplog):
    def both(length):
        return lambda sgd: schedulers.append(StepLR(sgd, 1)) or CosineAnnealingLR(sgd, length)

    schedulers = []
    expected = start(tmp_path / "plain", 3, schedule=both(10))
    start(tmp_path / "job", 2, schedule=both(10))
    assert start(tmp_path / "job", 3, lr=0.2, schedule=both(20)) == expected
    said = ".T_max=20 (the job has 10). "
    assert said in caplog.text


@pytest.mark.parametrize(
    "how",
    [
        {"schedule": lambda sgd: OneCycleLR(sgd, max_lr=0.1, total_steps=10)},
        {"schedule": lambda sgd: ReduceLROnPlateau(sgd, patience=0)},
        {"then": lambda sgd, step: sgd.param_groups[0].update(lr=0.1 / (step + 1))},
    ],
)
def test_a_learning_rate_that_has_only_moved_is_not_mentioned(tmp_path, caplog, how):
    start(tmp_path, 3, **how)
    start(tmp_path, 4, **how)
    assert "not used" not in caplog.text


def test_a_group_that_rejoins_with_an_edited_learning_rate_is_told(caplog):
    rates = [0.1, 0.1]

    def script(manager, group):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net, torch.optim.SGD(net.parameters(), lr=rates[group]))
        while True:
            optimizer.zero_grad()
            model(torch.zeros(2, 4)).sum().backward()
            result = optimizer.step()
            if group == 1 and result.step == 2:
                rates[1] = 0.5
                raise Crash
            if result.step > 3 and result.participants == 2:
                return

    run_groups(2, script)
    assert "those of the running job take precedence: lr=0.5 (the job has 0.1)" in caplog.text


def test_an_optimizer_that_is_registered_by_hand_keeps_its_types_too(tmp_path):
    for _ in range(2):
        weight = torch.nn.Parameter(torch.ones(2).bfloat16())
        weight.grad = torch.ones_like(weight)
        optimizer = Momentum([weight])
        with es.Manager() as manager:
            manager.register("optimizer", optimizer)
            es.Checkpointer(manager, tmp_path)
            for _ in manager.steps(1):
                assert manager.should_commit()
                optimizer.step()
    assert optimizer.state[weight]["momentum"].tolist() == (torch.ones(2) / 3).tolist()


def layers_changed_by_a_job(folder, stop, frozen, unfreezes_at=None):
    """Train three layers up to `stop`, and return the numbers of those that its last step changes."""
    net = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)))
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net, torch.optim.AdamW(net.parameters()))
        for number in frozen:
            net[number].requires_grad_(False)
        es.Checkpointer(manager, folder)
        for step in manager.steps(stop):
            if step == unfreezes_at:
                net[0].requires_grad_(True)
            before = [it.weight.detach().clone() for it in net]
            make_step(model, optimizer, torch.ones(2, 4))
    return [at for at, it in enumerate(net) if not torch.equal(it.weight, before[at])]


def test_an_edit_of_the_frozen_layers_applies_and_what_the_loop_has_unfrozen_stays(
    tmp_path, caplog
):
    assert layers_changed_by_a_job(tmp_path, 2, frozen=[0, 1], unfreezes_at=1) == [0, 2]
    assert layers_changed_by_a_job(tmp_path, 3, frozen=[0, 2]) == [0, 1]
    assert layers_changed_by_a_job(tmp_path, 4, frozen=[0, 1]) == [0, 2]
    assert "different settings" not in caplog.text
