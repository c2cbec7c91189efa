"""By default, no gradient that is infinite or NaN reaches the weights, and skips have a limit."""

import math

import pytest
import torch
from torch import nn

import everstep as es
from tests.replica_groups.engine.suspects.spoilt import BAD, BAD_BATCH, SAMPLES, steps_of, train
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import wrap


def climb(manager, count, is_bad, scaler=None):
    """Add 1 to a weight in each step of a script with its own data. Return the weight."""
    net = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(net.weight)
    model, optimizer = wrap(manager, net, torch.optim.SGD(net.parameters(), lr=1.0))
    scaler = scaler or torch.amp.GradScaler("cpu", enabled=False)
    for number in range(count):
        optimizer.zero_grad()
        scaler.scale(-model(torch.full((1,), math.nan if is_bad(number) else 1.0)).sum()).backward()
        scaler.step(optimizer)
        scaler.update(1.0)
    return net.weight.item()


def test_a_step_with_one_groups_nan_is_skipped_and_reported(caplog):
    def script(manager, group):
        return climb(manager, 6, lambda number: (group, number) == (1, 2))

    assert run_groups(2, script) == [5.0, 5.0]
    assert "skipped at step 3: the script's batches (group 1: its gradients are not" in caplog.text


def has_nan_in_one_row(manager, group, ranks):
    def spoil(batch):
        return math.nan if BAD in batch else 1.0

    source, steps = steps_of(manager, "sampler")
    training = train(manager, source, steps, spoil, ranks=ranks, samples=100_000)
    return training.skipped, [it for it in training.untrained if it < SAMPLES]


@pytest.mark.parametrize("ranks", [1, 2])
def test_only_the_bad_batch_is_skipped_even_if_its_nan_is_in_one_row_of_a_large_model(ranks):
    results = run_groups(2, has_nan_in_one_row, ranks, on=Processes(ranks=ranks))
    assert results == [(BAD_BATCH, BAD_BATCH)] * 2 * ranks


def test_a_nan_that_the_script_adds_after_the_backward_pass_is_skipped_too():
    with es.Manager() as manager:
        model, optimizer = wrap(manager, nn.Linear(2, 1))
        model(torch.ones(2)).sum().backward()
        model.module.bias.grad /= 0
        assert not optimizer.step()


def test_more_than_100_skips_within_1000_steps_end_the_job():
    with pytest.raises(es.CannotTrain, match=r"step 101: .*100 times.*1000") as ended:
        with es.Manager() as manager:
            climb(manager, 300, lambda number: number % 2 == 0)
    assert ended.value.code == 93


def test_rarer_skips_never_end_the_job():
    with es.Manager() as manager:
        assert climb(manager, 12 * 110, lambda number: number % 12 == 0) == 11 * 110


def test_an_explicit_limit_counts_all_skips_and_replaces_the_default():
    with pytest.raises(es.CannotTrain, match="max_skips=2"), es.Manager(max_skips=2) as manager:
        climb(manager, 40, lambda number: number % 10 == 0)
    with es.Manager(max_skips=150) as manager:
        assert climb(manager, 300, lambda number: number % 2 == 0) == 150


def test_a_grad_scalers_overflows_are_no_skips():
    with es.Manager(max_skips=0) as manager:
        scaler = torch.amp.GradScaler("cpu", init_scale=1.0)
        assert climb(manager, 240, lambda number: number % 2 == 0, scaler) == 120


def climb_by_hand(manager, group, how, **options):
    """Like `climb`, with `should_commit()`. Group 1 has a NaN in the third of six steps."""
    net = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(net.weight)
    if how == "wrapped":
        es.DistributedDataParallel(manager, net)
    elif how == "registered":
        manager.register("model", net)
    else:
        manager.register_state_dict_fn("model", net.load_state_dict, lambda: net.state_dict())
    for number in range(6):
        manager.start_step()
        net.zero_grad()
        (-net(torch.full((1,), math.nan if (group, number) == (1, 2) else 1.0)).sum()).backward()
        if how != "wrapped":
            manager.allreduce(net.weight.grad)
        # A value for the log is no gradient.
        manager.allreduce(torch.tensor(math.nan))
        if manager.should_commit(**options):
            net.weight.data -= net.weight.grad
    return net.weight.item()


@pytest.mark.parametrize("how", ["wrapped", "registered", "functions"])
def test_should_commit_skips_such_a_step_too(how, caplog):
    assert run_groups(2, climb_by_hand, how) == [5.0, 5.0]
    assert "skipped at step 3" in caplog.text


def test_should_commit_may_be_told_to_commit_it(caplog):
    weights = run_groups(2, lambda *place: climb_by_hand(*place, "wrapped", skip_nonfinite=False))
    assert all(map(math.isnan, weights))


def test_should_commit_leaves_an_overflow_to_the_scripts_grad_scaler():
    with es.Manager(max_skips=0) as manager:
        model = es.DistributedDataParallel(manager, nn.Linear(1, 1, bias=False))
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
        for _ in range(5):
            optimizer.zero_grad()
            scaler.scale(model(torch.full((1,), 4.0)).sum()).backward()
            if manager.should_commit():
                scaler.step(optimizer)
                scaler.update()
    assert scaler.get_scale() == 2.0**125
    assert model.module.weight.item() < -10
