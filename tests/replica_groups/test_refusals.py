"""What cannot work is refused at the first step, with the remedy."""

from collections.abc import Callable

import pytest
import torch

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, sgd, wrap


def step_once(optimizer: es.Optimizer, loss: Callable[[], torch.Tensor]) -> None:
    optimizer.zero_grad()
    loss().backward()  # type: ignore[no-untyped-call]
    optimizer.step()


def test_a_model_that_is_not_wrapped() -> None:
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        optimizer = es.Optimizer(manager, sgd(net))
        with pytest.raises(es.ConfigError, match="wrap the model"):
            step_once(optimizer, lambda: net(torch.ones(2, 4)).sum())


def test_a_loss_whose_weights_nobody_averages() -> None:
    net, scale = torch.nn.Linear(4, 1), torch.nn.Parameter(torch.ones(3))
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net, torch.optim.SGD([*net.parameters(), scale], lr=0.1))
        with pytest.raises(
            es.ConfigError, match=r"shape \(3,\) that no DistributedDataParallel averages"
        ):
            step_once(optimizer, lambda: (model(torch.ones(2, 4)) * scale).sum())


def test_gradients_that_the_script_averages_itself_are_well() -> None:
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        optimizer = es.Optimizer(manager, sgd(net))
        net(torch.ones(2, 4)).sum().backward()
        for parameter in net.parameters():
            assert parameter.grad is not None
            manager.allreduce(parameter.grad).wait()
        assert optimizer.step()


def test_an_optimizer_that_is_not_wrapped() -> None:
    net = torch.nn.Linear(4, 1)
    unwrapped = sgd(net)
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, net)
        model(torch.ones(2, 4)).sum().backward()
        with pytest.raises(es.ConfigError, match=r"optimizer = es\.Optimizer"):
            unwrapped.step()


def test_an_optimizer_whose_name_another_has_taken() -> None:
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        model, first = wrap(manager, net, torch.optim.SGD([net.weight], lr=0.1))
        make_step(model, first, torch.ones(2, 4))
        second = es.Optimizer(manager, torch.optim.SGD([net.bias], lr=0.1))
        make_step(model, second, torch.ones(2, 4))
        with pytest.raises(es.ConfigError, match="give the second object a different name"):
            make_step(model, first, torch.ones(2, 4))


def test_an_optimizer_that_steps_within_the_backward_pass() -> None:
    net = torch.nn.Linear(4, 1, bias=False)
    optimizer = sgd(net)
    net.weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())  # type: ignore[no-untyped-call]
    with (
        es.Manager() as manager,
        pytest.raises(es.ConfigError, match=r"step it after backward\(\)"),
    ):
        es.DistributedDataParallel(manager, net)(torch.ones(2, 4)).sum().backward()


def test_a_loop_that_changes_the_weights_itself_is_told_to_ask(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Else no step ever commits, and no group can join."""
    net = torch.nn.Linear(4, 1, bias=False)
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, net)
        for _ in range(200):
            model(torch.ones(2, 4)).sum().backward()
            net.weight.data -= 0.1
    (said,) = [
        record.getMessage() for record in caplog.records if "should_commit()" in record.getMessage()
    ]
    assert "100 backward passes since the last step" in said


def test_a_loop_without_a_batch_is_told_so(caplog: pytest.LogCaptureFixture) -> None:
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net)
        for x in torch.utils.data.DataLoader(torch.ones(5, 4), batch_size=16, drop_last=True):  # type: ignore[arg-type]
            make_step(model, optimizer, x)
    assert "the script finished without a step: its loop got no batch" in caplog.text


def test_lbfgs() -> None:
    with es.Manager() as manager, pytest.raises(es.ConfigError, match="LBFGS"):
        es.Optimizer(manager, torch.optim.LBFGS(torch.nn.Linear(4, 1).parameters()))


def test_a_buffer_whose_size_differs_between_groups() -> None:
    def train(manager: es.Manager, group: int) -> None:
        net = torch.nn.Linear(4, 1)
        net.register_buffer("positions", torch.arange(5 + group), persistent=False)
        model, optimizer = wrap(manager, net)
        make_step(model, optimizer, torch.ones(2, 4))

    with pytest.raises(
        es.ConfigError, match=r"'positions' is int64 \[[56]\] in this replica group, and int64"
    ):
        run_groups(2, train)


@pytest.mark.parametrize(
    ("what", "said"),
    [
        (
            "freezes",
            r"0\.weight of 'model' (trained|frozen) where 1 has 0\.weight of 'model' (trained|frozen)",
        ),
        ("reduces", r"gradients .* next where 1 has a reduction of"),
        (
            "accumulates",
            r"the end of the step next|gradients .* next where 1 has the end of the step",
        ),
    ],
)
# gradients that travel with the comparison, and over Gloo
@pytest.mark.parametrize("width", [pytest.param(2, marks=pytest.mark.soak(release=True)), 2000])
def test_a_script_that_does_something_in_one_group_only(what: str, said: str, width: int) -> None:
    """Gloo would end the process, or wait for ever."""

    def train(manager: es.Manager, group: int) -> None:
        net = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Linear(width, 1))
        model, optimizer = wrap(manager, net)
        for number in range(4):
            is_odd = number == 2 and group == 1
            if is_odd and what == "freezes":
                net[0].requires_grad_(False)
            if is_odd and what == "reduces":
                manager.allreduce(torch.ones(3)).wait()
            optimizer.zero_grad()
            for _ in range(1 + (is_odd and what == "accumulates")):
                model(torch.ones(2, 4)).square().sum().backward()
            optimizer.step()

    with pytest.raises(es.ConfigError, match=said):
        run_groups(2, train)


def test_other_settings_in_one_group_give_way_to_those_of_the_first_and_that_is_said_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def train(manager: es.Manager, group: int) -> tuple[bool, float]:
        first = torch.nn.Linear(4, 2).requires_grad_(group == 0)
        net = torch.nn.Sequential(first, torch.nn.Linear(2, 1))
        model, optimizer = wrap(manager, net, sgd(net, lr=0.1 if group == 0 else 0.2))
        for _ in range(3):
            make_step(model, optimizer, torch.ones(2, 4))
        return first.weight.requires_grad, float(optimizer.param_groups[0]["lr"])

    one, other = run_groups(2, train)
    assert one == other
    said = [
        record.getMessage()
        for record in caplog.records
        if "with different settings" in record.getMessage()
    ]
    assert len(said) == 2
    assert any("lr=" in text for text in said)
    assert any("2 parameters are frozen" in text for text in said)


def test_a_learning_rate_that_the_script_sets_in_one_group_only_gives_way_and_that_is_said_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def train(manager: es.Manager, group: int) -> torch.Tensor:
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        for number in range(5):
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + group * number)
            make_step(model, optimizer, torch.ones(2, 4))
        return net.weight.detach()

    one, other = run_groups(2, train)
    assert torch.equal(one, other)
    (said,) = [
        record.getMessage() for record in caplog.records if "would step with" in record.getMessage()
    ]
    assert (
        "lr=0.05 of 'optimizer' (0.1 there)" in said or "lr=0.1 of 'optimizer' (0.05 there)" in said
    )


def test_betas_may_be_a_list_as_a_configuration_file_gives_them() -> None:
    def train(manager: es.Manager, group: int) -> list[float]:
        net = torch.nn.Linear(4, 1)
        adam = torch.optim.AdamW([{"params": net.parameters(), "betas": [0.9, 0.95]}])
        model, optimizer = wrap(manager, net, adam)
        for number in range(3):
            optimizer.param_groups[0]["betas"] = [0.9, 0.95 - 0.01 * group * number]
            assert make_step(model, optimizer, torch.ones(2, 4))
        return list(optimizer.param_groups[0]["betas"])

    one, other = run_groups(2, train)
    assert one == other


@pytest.mark.parametrize("seeds", [(0, 0), (0, 1)])
def test_groups_that_train_on_the_same_batches_are_told_so(
    seeds: tuple[int, int], caplog: pytest.LogCaptureFixture
) -> None:
    def train(manager: es.Manager, group: int) -> None:
        random = torch.Generator().manual_seed(seeds[group])
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        for _ in range(8):
            # as a critic's
            step_once(optimizer, lambda: model(torch.randn(2, 4, generator=random)).mean())

    run_groups(2, train)
    said = [
        record
        for record in caplog.records
        if "all replica groups train on the same batches" in record.getMessage()
    ]
    assert len(said) == (seeds == (0, 0))


def test_batch_norm_that_is_not_synchronised_over_the_groups_is_said(
    caplog: pytest.LogCaptureFixture,
) -> None:
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.SyncBatchNorm(4))
    with es.Manager() as manager:
        es.DistributedDataParallel(manager, net)
    assert (
        "SyncBatchNorm computes its statistics over the ranks of each replica group" in caplog.text
    )


def test_methods_that_only_torchs_ddp_has_say_what_to_do() -> None:
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 1))
        with pytest.raises(es.ConfigError, match=r"remove join\(\), and load the batches with"):
            model.join()
        with pytest.raises(es.ConfigError, match=r"remove register_comm_hook\(\)"):
            model.register_comm_hook(None, print)
