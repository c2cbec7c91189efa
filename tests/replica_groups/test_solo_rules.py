"""Rules of the training loop that a quorum of one shows as well as any: no lighthouse, no network."""

import gc
import time
from collections.abc import Iterator

import pytest
import torch
from torch.optim import lr_scheduler

import everstep as es
from everstep.replica_groups.manager import engine_of
from everstep.replica_groups.optim.scheduler_states import SchedulerStates
from tests.support.kit.loop import make_step, sgd, wrap


@pytest.fixture
def manager() -> Iterator[es.Manager]:
    with es.Manager() as manager:
        yield manager


def net(*, batch_norm: bool = False) -> torch.nn.Sequential:
    torch.manual_seed(0)
    layers: list[torch.nn.Module] = [torch.nn.Linear(4, 8)]
    if batch_norm:
        layers.append(torch.nn.BatchNorm1d(8))
    return torch.nn.Sequential(*layers, torch.nn.ReLU(), torch.nn.Linear(8, 1))


def batch(seed: int = 0, size: int = 6) -> torch.Tensor:
    return torch.randn(size, 4, generator=torch.Generator().manual_seed(seed))


def parameters(module: torch.nn.Module) -> list[torch.Tensor]:
    return [parameter.detach().clone() for parameter in module.parameters()]


def same(left: list[torch.Tensor], right: list[torch.Tensor]) -> bool:
    return all(torch.equal(a, b) for a, b in zip(left, right, strict=True))


def test_alone_it_trains_as_plain_torch_does(manager: es.Manager) -> None:
    plain, wrapped = net(), net()
    reference = torch.optim.AdamW(plain.parameters())
    model, optimizer = wrap(manager, wrapped, torch.optim.AdamW(wrapped.parameters()))
    for step in range(4):
        reference.zero_grad()
        plain(batch(step)).square().mean().backward()
        reference.step()
        assert make_step(model, optimizer, batch(step))
    assert same(parameters(plain), parameters(wrapped))
    assert manager.current_step() == 4
    assert manager.batches_committed() == 4


def test_a_step_with_a_reported_error_changes_nothing_and_says_why(manager: es.Manager) -> None:
    module = net()
    model, optimizer = wrap(manager, module)
    before = parameters(module)
    optimizer.zero_grad()
    model(batch()).square().mean().backward()
    manager.report_error(ValueError("a bad batch"))
    assert isinstance(manager.errored(), ValueError)
    result = optimizer.step()
    assert not result
    assert "a bad batch" in result.why
    assert manager.errored() is None
    assert same(before, parameters(module))
    assert make_step(model, optimizer, batch()).step == 1


def test_no_sync_accumulates_to_the_gradient_of_the_joint_batch(manager: es.Manager) -> None:
    module, joint = net(), net()
    model, optimizer = wrap(manager, module)
    optimizer.zero_grad()
    with model.no_sync():
        model(batch(1)).square().sum().backward()
    model(batch(2)).square().sum().backward()
    joint(torch.cat([batch(1), batch(2)])).square().sum().backward()
    for ours, theirs in zip(module.parameters(), joint.parameters(), strict=True):
        assert ours.grad is not None
        assert theirs.grad is not None
        torch.testing.assert_close(ours.grad, theirs.grad)
    assert optimizer.step()


def test_a_parameter_that_nobody_used_keeps_no_gradient(manager: es.Manager) -> None:
    module = torch.nn.ModuleDict({"used": torch.nn.Linear(4, 1), "unused": torch.nn.Linear(4, 1)})
    unused = module["unused"]
    assert isinstance(unused, torch.nn.Linear)

    class Half(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.parts = module

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            result: torch.Tensor = self.parts["used"](x)
            return result

    model, optimizer = wrap(manager, Half(), sgd(module, weight_decay=0.5))
    before = unused.weight.detach().clone()
    optimizer.zero_grad()
    model(batch()).sum().backward()
    assert unused.weight.grad is None
    assert optimizer.step()
    assert torch.equal(before, unused.weight)


def test_schedulers_advance_on_commit_alone(manager: es.Manager) -> None:
    module = net()
    inner = sgd(module, lr=1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, gamma=0.5)
    model, optimizer = wrap(manager, module, inner, schedulers=[scheduler])
    for is_bad in (True, False):
        optimizer.zero_grad()
        model(batch()).square().mean().backward()
        if is_bad:
            manager.report_error(ValueError("no"))
        optimizer.step()
        assert inner.param_groups[0]["lr"] == (1.0 if is_bad else 0.5)


def schedulers_of(optimizer: torch.optim.Optimizer) -> SchedulerStates:
    return SchedulerStates(engine_of(es.Manager()), lambda: 0, optimizer)


def test_two_schedulers_of_one_class_get_their_own_states_whichever_was_found_first() -> None:
    def warm_up_and_decay():
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1)
        warm_up = lr_scheduler.LinearLR(optimizer, 0.1, 1.0, total_iters=5)
        decay = lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=100)
        return optimizer, warm_up, decay

    optimizer, *saved = warm_up_and_decay()
    optimizer.step()
    saved[0].step()
    for first, second in (saved, reversed(saved)):
        state = {"LinearLR 0": first.state_dict(), "LinearLR 1": second.state_dict()}
        optimizer, *loaded = warm_up_and_decay()
        schedulers = schedulers_of(optimizer)
        schedulers.search(are_required=True)
        schedulers.load({"schedulers": state}, load_optimizer=lambda: None)
        assert [(it.total_iters, it.last_epoch) for it in loaded] == [(5, 1), (100, 0)]


def test_schedulers_have_the_same_names_in_every_group_whenever_the_garbage_collector_ran() -> None:
    def names(collects_before: int) -> list[str]:
        optimizer = torch.optim.SGD(net().parameters(), lr=1.0)
        made: list[lr_scheduler.LRScheduler] = []
        for number, make in enumerate(
            (lr_scheduler.LinearLR, lr_scheduler.ConstantLR, lr_scheduler.ExponentialLR)
        ):
            if number == collects_before:
                gc.collect()
            made.append(make(optimizer, 0.5))
        together = lr_scheduler.SequentialLR(optimizer, made[:2], milestones=[2])
        found = schedulers_of(optimizer).required()
        assert list(found.values()) == [made[2], together]
        return list(found)

    assert names(0) == names(1) == names(2)


def test_gradients_clipped_between_backward_and_step_are_what_the_optimizer_applies(
    manager: es.Manager,
) -> None:
    module = net()
    model, optimizer = wrap(manager, module, sgd(module, lr=1.0))
    before = parameters(module)
    optimizer.zero_grad()
    (model(batch()).square().sum() * 100).backward()
    torch.nn.utils.clip_grad_norm_(module.parameters(), 1e-3)
    assert optimizer.step()
    moved = torch.sqrt(
        sum(((a - b) ** 2).sum() for a, b in zip(before, parameters(module), strict=True))
    )  # type: ignore[arg-type]
    assert float(moved) == pytest.approx(1e-3, rel=1e-3)


def test_a_grad_scaler_that_skips_the_step_aborts_it(manager: es.Manager) -> None:
    module = net()
    model, optimizer = wrap(manager, module)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    before = parameters(module)
    for scale in (float("inf"), 1.0):
        optimizer.zero_grad()
        scaler.scale(model(batch()).square().mean() * scale).backward()
        scaler.step(optimizer)
        scaler.update()
        if scale != 1.0:
            assert same(before, parameters(module))
    assert manager.current_step() == 1
    assert not same(before, parameters(module))


def test_buffers_of_an_aborted_step_return_to_what_was_committed(manager: es.Manager) -> None:
    module = net(batch_norm=True)
    model, optimizer = wrap(manager, module)
    states = []
    for is_bad in (False, True, False):
        optimizer.zero_grad()
        model(batch(3)).square().mean().backward()
        if is_bad:
            manager.report_error(ValueError("no"))
        optimizer.step()
        states.append({name: value.clone() for name, value in module.named_buffers()})
    assert all(torch.equal(states[0][name], states[1][name]) for name in states[0])
    assert int(states[2]["1.num_batches_tracked"]) == 2


def test_not_finite_gradients_abort_the_step_where_that_is_asked_for(manager: es.Manager) -> None:
    module = net()
    model, optimizer = wrap(manager, module, skip_nonfinite=True)
    optimizer.zero_grad()
    (model(batch()).square().mean() * float("nan")).backward()
    result = optimizer.step()
    assert not result.committed
    assert "not finite" in result.why


def test_a_closure_computes_the_loss_once_before_the_vote(manager: es.Manager) -> None:
    module = net()
    model, optimizer = wrap(manager, module)
    calls = []

    def closure() -> torch.Tensor:
        calls.append(1)
        optimizer.zero_grad()
        loss: torch.Tensor = model(batch()).square().mean()
        loss.backward()
        return loss

    result = optimizer.step(closure)
    assert result.committed
    assert calls == [1]
    assert float(result.loss) > 0


def test_allreduce_of_the_scripts_own_tensors(manager: es.Manager) -> None:
    tensor = torch.tensor([1.0, 2.0])
    manager.allreduce(tensor, "avg").wait()
    assert tensor.tolist() == [1.0, 2.0]
    assert manager.should_commit()
    with pytest.raises(es.ConfigError, match="op='mean'"):
        manager.allreduce(tensor, "mean")


def test_a_name_or_a_module_registered_twice_is_refused(manager: es.Manager) -> None:
    module = net()
    es.DistributedDataParallel(manager, module)
    with pytest.raises(es.ConfigError, match="already registered"):
        es.DistributedDataParallel(manager, module)
    es.DistributedDataParallel(manager, net(), name="critic")
    with pytest.raises(es.ConfigError, match="already registered"):
        es.DistributedDataParallel(manager, net(), name="critic")


def test_default_names_are_numbered_until_the_training_begins(manager: es.Manager) -> None:
    models = [es.DistributedDataParallel(manager, torch.nn.Linear(1, 1)) for _ in range(3)]
    optimizers = [es.Optimizer(manager, torch.optim.SGD(it.parameters())) for it in models]
    for model, optimizer in zip(models, optimizers, strict=True):
        model(torch.ones(1)).backward()
        assert optimizer.step()
    assert list(manager._engine.registry.modules) == ["model", "model_2", "model_3"]
    with pytest.raises(es.ConfigError, match="'optimizer', 'optimizer_2', 'optimizer_3'"):
        es.Optimizer(manager, torch.optim.SGD(models[1].parameters()))


def test_a_module_with_nothing_to_train_is_refused(manager: es.Manager) -> None:
    frozen = net().requires_grad_(False)
    with pytest.raises(es.ConfigError, match="nothing to train"):
        es.DistributedDataParallel(manager, frozen)


def test_a_checkpoint_continues_at_its_step() -> None:
    manager = es.Manager()
    manager.load_state_dict({"step": 41, "batches_committed": 82})
    with manager:
        assert manager.should_commit()
        state = manager.state_dict()
        assert (state["step"], state["batches_committed"]) == (42, 83)
        with pytest.raises(es.ConfigError, match="before it starts"):
            manager.load_state_dict({"step": 1, "batches_committed": 1})


def test_a_manager_that_is_not_started_says_how_to_start_it() -> None:
    with pytest.raises(es.ConfigError, match=r"with es\.Manager"):
        es.Manager().start_step()


def test_what_has_no_state_dict_is_refused_with_the_remedy() -> None:
    best = 0.5
    with pytest.raises(
        es.ConfigError, match=r"'best' is a float.*in a dict.*register_state_dict_fn"
    ):
        es.Manager().register("best", best)  # type: ignore[arg-type]


def test_a_scheduler_that_the_script_steps_as_well_is_an_error(manager: es.Manager) -> None:
    module = net()
    inner = sgd(module)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, gamma=0.9)
    model, optimizer = wrap(manager, module, inner, schedulers=[scheduler])

    def train(steps: int) -> None:
        for _ in range(steps):
            make_step(model, optimizer, batch())
            scheduler.step()

    train(3)
    with pytest.raises(es.ConfigError, match="and so does the script"):
        train(1)


def test_its_metrics_are_plain_numbers_that_add_up(manager: es.Manager) -> None:
    optimizer = es.Optimizer(manager, sgd(net()))
    optimizer.zero_grad()
    found = manager.metrics(loss=torch.tensor(0.5, requires_grad=True))
    seconds = {name: value for name, value in found.items() if "seconds" in name}
    assert found["everstep/participants"] == 1
    assert sum(seconds.values()) > 0.0
    assert found["loss"] == 0.5
    assert set(map(type, found.values())) == {float}


def test_steps_per_second_are_known_from_the_second_step_on(manager: es.Manager) -> None:
    began = time.monotonic()
    rates = []
    for _ in range(3):
        assert manager.should_commit()
        rates.append(manager.metrics()["everstep/steps_per_s"])
    assert rates[0] == 0.0
    assert all(rate > 1 / (time.monotonic() - began) for rate in rates[1:])


def test_the_goodput_continues_from_a_checkpoint_and_counts_the_time_without_a_job(
    manager: es.Manager,
) -> None:
    assert manager.should_commit()
    state = manager.state_dict()
    state["time"][0] -= 1000.0  # the job began so much earlier
    manager.shutdown()
    again = es.Manager()
    again.load_state_dict(state)
    with again:
        assert again.should_commit()
        assert again.metrics()["everstep/goodput"] < 0.1


def test_register_state_dict_fn_says_what_to_do_with_a_plain_number():
    with es.Manager() as manager:
        with pytest.raises(es.ConfigError, match=r"takes two functions.*in a dict"):
            manager.register_state_dict_fn("best", 0.5, 0.5)
        manager.register_state_dict_fn("best", lambda _: None, lambda: 0.5)
        with pytest.raises(es.ConfigError, match=r"'best' returns a float.*must return a dict"):
            engine_of(manager).registry.parts["best"].save()
