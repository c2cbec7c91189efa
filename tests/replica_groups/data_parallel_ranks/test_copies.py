"""What the ranks of a group are taken to hold, and what else works where they hold copies."""

import os

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.data_parallel_ranks.recipe import (
    Recipe,
    make_data,
    make_net,
    make_optimizer,
)
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step
from tests.support.log_capture import listen_to_log

UNSEEDED = Recipe(seed=None)
TWO_RANKS = Processes(ranks=2)
FAILING = Processes(ranks=2, may_fail=True)


def rank():
    return int(os.environ["RANK"])


def worker():
    """This process among all of the job's."""
    return int(os.environ.get("REPLICA_GROUP_ID", 0)) * int(os.environ["WORLD_SIZE"]) + rank()


def train(manager, model, optimizer, steps, after_step=lambda step: None):
    for step in manager.steps(steps):
        x = torch.randn(4, 3, generator=torch.Generator().manual_seed(100 * step + worker()))
        make_step(model, optimizer, x)
        after_step(step)


def wrapped(manager, net, **options):
    model = es.DistributedDataParallel(manager, net, **options)
    return model, es.Optimizer(manager, make_optimizer(model))


def holds(manager, group, ranks, widths):
    """Return the weights, and what was logged."""
    said = listen_to_log()
    net = make_net(Recipe(seed=None, width=widths[rank()]))
    train(manager, *wrapped(manager, net, ranks=ranks), steps=4)
    return net.last.bias.item(), "\n".join(said)


@pytest.mark.parametrize(
    ("ranks", "has_process_group", "widths", "grouping", "models", "is_named"),
    [
        ("copies", True, (8, 8), "", 1, False),
        ("parts", False, (8, 8), "", 2, False),
        (None, True, (8, 8), "automatic", 1, True),
        (None, True, (8, 9), "automatic", 2, False),
        pytest.param(None, True, (8, 9), "", 2, False, marks=pytest.mark.soak),
        pytest.param("parts", True, (8, 8), "automatic", 2, False, marks=pytest.mark.soak),
    ],
)
def test_ranks_are_one_model_only_where_that_is_said_or_certain_and_a_guess_is_named(
    tmp_path, ranks, has_process_group, widths, grouping, models, is_named
):
    environment = {"EVERSTEP_GROUPING": grouping}
    on = Processes(ranks=2, environment=environment, has_process_group=has_process_group)
    found = run_groups(1, holds, ranks, widths, on=on)
    assert len({bias for bias, _ in found}) == models
    assert ('ranks="parts"' in found[0][1]) == is_named


def test_ranks_that_would_each_train_a_model_of_their_own_are_refused():
    on = Processes(ranks=2, has_process_group=True, may_fail=True)
    said = "".join(run_groups(1, holds, None, (8, 8), on=on))
    assert "JobRefused: the 2 ranks of this replica group have different weights" in said
    assert 'ranks="copies"' in said


def test_copies_of_different_shapes_are_refused_on_every_rank():
    for said in run_groups(0, holds, "copies", (8, 9), on=FAILING):
        assert "different names or shapes on rank 1" in said


def test_an_unknown_word_for_ranks_is_refused_with_the_known_ones():
    with pytest.raises(es.ConfigError, match=r"use 'copies' .* or 'parts'"):
        es.DistributedDataParallel(es.Manager(), nn.Linear(1, 1), ranks="replicas")


def changes_weights_on_rank_1(manager, group):
    net = make_net(UNSEEDED)

    def after_step(step):
        if step == 2 and rank() == 1:
            net.late.weight.data[0, 0] += 1.0

    train(manager, *wrapped(manager, net), steps=8, after_step=after_step)
    return net.state_dict()


def test_copies_that_come_to_differ_within_a_group_stop_the_job():
    """Rank 1 is wrong alike in both groups, so only the comparison within a group can see it."""
    for said in run_groups(2, changes_weights_on_rank_1, on=FAILING, on_difference="stop"):
        assert "ReplicasDiffer" in said
        assert "late.weight of 'model' differs" in said


@pytest.mark.soak
def test_or_they_take_over_the_weights_of_rank_0_where_the_script_says_so():
    assert_same_weights(
        run_groups(2, changes_weights_on_rank_1, on=TWO_RANKS, on_difference="level")
    )


def evaluates_and_reduces(manager, group):
    measured = []

    def measure(batch):
        measured.append(batch.item())
        return batch

    train(manager, *wrapped(manager, make_net(UNSEEDED)), steps=2)
    total = manager.evaluate(DataLoader(torch.arange(10.0)), measure)
    reduced = {op: torch.tensor(float(worker())) for op in ("avg", "sum", "max")}
    for op, tensor in reduced.items():
        manager.allreduce(tensor, op=op).wait()
    return measured, total.item(), {op: tensor.item() for op, tensor in reduced.items()}


@pytest.mark.parametrize(("groups", "ranks"), [(2, 2), pytest.param(0, 4, marks=pytest.mark.soak)])
def test_evaluate_and_allreduce_span_all_ranks_of_all_groups(groups, ranks):
    found = run_groups(groups, evaluates_and_reduces, on=Processes(ranks=ranks))
    assert sorted(batch for measured, _, _ in found for batch in measured) == list(range(10))
    for _, total, reduced in found:
        assert (total, reduced) == (45.0, {"avg": 1.5, "sum": 6.0, "max": 3.0})


def reduces_ones(manager, group, ranks, op):
    """Return the last result, and how often this rank has explained it."""
    said = listen_to_log()
    model, optimizer = wrapped(manager, make_net(Recipe()), ranks=ranks)
    for _ in manager.steps(3):
        total = torch.ones(1)
        manager.allreduce(total, op).wait()
        make_step(model, optimizer, torch.ones(4, 3))
    return total.item(), sum("num_participants()" in line for line in said)


def test_a_sum_over_ranks_that_were_only_taken_for_copies_is_explained_once_in_the_job():
    found = run_groups(2, reduces_ones, None, "sum", on=TWO_RANKS)
    assert sorted(found) == [(4.0, 0), (4.0, 0), (4.0, 0), (4.0, 1)]


@pytest.mark.parametrize(
    ("ranks", "grouping", "op", "result"),
    [
        ("copies", "", "sum", 2.0),
        pytest.param("parts", "", "sum", 1.0, marks=pytest.mark.soak),
        pytest.param(None, "automatic", "sum", 2.0, marks=pytest.mark.soak),
        pytest.param(None, "", "avg", 1.0, marks=pytest.mark.soak),
    ],
)
def test_a_script_that_has_chosen_or_averages_is_told_nothing_of_sums(ranks, grouping, op, result):
    on = Processes(ranks=2, environment={"EVERSTEP_GROUPING": grouping})
    assert run_groups(1, reduces_ones, ranks, op, on=on) == [(result, 0)] * 2


def saves(manager, group, folder, steps):
    net = make_net(Recipe(batch_norm=True))
    model, optimizer = wrapped(manager, net)
    es.Checkpointer(manager, folder, every_steps=2)
    train(manager, model, optimizer, steps)
    return net.state_dict()


@pytest.mark.soak(release=True)
def test_a_job_of_copies_resumes_from_its_checkpoint_as_if_it_had_never_stopped(tmp_path):
    undisturbed = run_groups(2, saves, tmp_path / "one", 6, on=TWO_RANKS)
    run_groups(2, saves, tmp_path / "two", 3, on=TWO_RANKS)
    assert_same_weights([undisturbed, run_groups(2, saves, tmp_path / "two", 6, on=TWO_RANKS)])


def saves_a_model_on_each_rank(manager, group, folder, ranks, steps):
    net = make_net(UNSEEDED)
    model, optimizer = wrapped(manager, net, ranks=ranks)
    es.Checkpointer(manager, folder)
    train(manager, model, optimizer, steps)
    return net.state_dict()


@pytest.mark.soak
def test_a_checkpoint_with_a_model_for_each_rank_resumes_as_the_model_of_rank_0(tmp_path):
    """Release 0.2 wrote such checkpoints, where it should have trained one model."""
    run_groups(1, saves_a_model_on_each_rank, tmp_path / "old", "parts", 3, on=TWO_RANKS)
    assert_same_weights(
        run_groups(1, saves_a_model_on_each_rank, tmp_path / "old", None, 9, on=TWO_RANKS)
    )


def with_diloco(manager, group):
    net = make_net(UNSEEDED)
    sgd = make_optimizer(net)
    diloco = es.DiLoCo(manager, net, sgd, sync_every=3)
    for step in range(6):
        sgd.zero_grad()
        net(torch.full((4, 3), float(step + worker()))).square().mean().backward()
        diloco.step()
    return net.state_dict()


def averages_by_hand(manager, group):
    net = make_net(UNSEEDED)
    sgd = make_optimizer(net)
    manager.register("model", net)
    manager.register("optimizer", sgd)
    for step in manager.steps(4):
        sgd.zero_grad()
        net(torch.full((4, 3), float(step + worker()))).square().mean().backward()
        for parameter in net.parameters():
            manager.allreduce(parameter.grad)
        if manager.should_commit():
            sgd.step()
    return net.state_dict()


@pytest.mark.parametrize(
    "script", [with_diloco, pytest.param(averages_by_hand, marks=pytest.mark.soak(release=True))]
)
def test_scripts_that_wrap_no_module_train_one_model_too(script):
    assert_same_weights(run_groups(2, script, on=TWO_RANKS))


def odd_gradients(manager, group, dtype):
    """Sparse ones, a parameter that only one rank uses, and a layout that is not contiguous."""
    torch.manual_seed(0)
    table, convolution = nn.Embedding(9, 2, sparse=True), nn.Conv2d(2, 3, 2)
    net = nn.ModuleList([table, convolution, nn.Linear(1, 1)]).to(dtype)
    net.to(memory_format=torch.channels_last)

    def backward(of_worker):
        image = table(torch.full((1, 3, 3), of_worker)).permute(0, 3, 1, 2)
        rare = net[2](torch.ones(1, dtype=dtype)).sum() if of_worker == 3 else 0.0
        (convolution(image).sum() + rare).backward()

    for of_worker in range(4):
        backward(of_worker)
    wanted = [parameter.grad / 4 for parameter in net.parameters()]
    net.zero_grad()
    es.DistributedDataParallel(manager, net)
    backward(worker())
    manager.should_commit()
    assert table.weight.grad.is_sparse
    found = [parameter.grad.to_dense() for parameter in net.parameters()]
    torch.testing.assert_close(found, [it.to_dense() for it in wanted], rtol=0.03, atol=0.01)
    return found


@pytest.mark.parametrize(
    "dtype", [torch.float32, pytest.param(torch.bfloat16, marks=pytest.mark.soak)]
)
def test_gradients_of_every_kind_are_averaged_over_all_ranks(dtype):
    assert_same_weights(run_groups(2, odd_gradients, dtype, on=TWO_RANKS))


def with_global_batch(manager, group, global_batch_size):
    net, data = make_net(Recipe(unused=True)), make_data()
    model, optimizer = wrapped(manager, net)
    sampler = es.DistributedSampler(
        manager, data, batch_size=1, global_batch_size=global_batch_size
    )
    steps = sampler.steps(DataLoader(data, batch_sampler=sampler), endless=True)
    for _, batches in zip(manager.steps(8), steps, strict=False):
        optimizer.zero_grad()
        for x, y, _ in batches:
            nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    return net.state_dict()


@pytest.mark.parametrize("global_batch_size", [2, pytest.param(6, marks=pytest.mark.soak)])
def test_a_global_batch_gives_the_weights_of_one_process_however_unevenly_it_divides(
    global_batch_size,
):
    """With 2, one group has no batch of its own. With 6, one group has two."""
    states = run_groups(2, with_global_batch, global_batch_size, on=TWO_RANKS)
    assert_same_weights(states)
    (alone,) = run_groups(0, with_global_batch, global_batch_size, on=Processes())
    torch.testing.assert_close(states[0], alone)


def reduces_on_rank_0_alone(manager, group):
    model, optimizer = wrapped(manager, make_net(UNSEEDED))

    def after_step(_):
        if rank() == 0:
            manager.allreduce(torch.ones(3)).wait()

    train(manager, model, optimizer, steps=3, after_step=after_step)


def makes_a_backward_pass_on_rank_0_alone(manager, group):
    model, optimizer = wrapped(manager, make_net(UNSEEDED))

    def after_step(_):
        if rank() == 0:
            model(torch.ones(4, 3)).sum().backward()

    train(manager, model, optimizer, steps=3, after_step=after_step)


@pytest.mark.parametrize(
    "script",
    [
        reduces_on_rank_0_alone,
        pytest.param(makes_a_backward_pass_on_rank_0_alone, marks=pytest.mark.soak(release=True)),
    ],
)
def test_ranks_whose_scripts_differ_are_told_so_and_do_not_hang(script):
    said = run_groups(0, script, on=FAILING)
    assert all("in the same way on all ranks" in each or "GroupFailed" in each for each in said)
    assert any("in the same way on all ranks" in each for each in said)
