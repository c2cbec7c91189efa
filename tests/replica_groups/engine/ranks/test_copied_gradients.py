"""Among copies the gradients exist once and travel early, and no script can tell."""

import contextlib

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.engine.ranks.known_gradients import (
    MOMENTS,
    Known,
    dies_as_ordered,
    input_of,
    mean_input,
    order_deaths,
    pattern,
    rank,
)
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap

TWO_RANKS = Processes(ranks=2)


@pytest.mark.parametrize(
    ("groups", "moments", "join"),
    [
        (2, ["gradient 0", "gradient 1"], "run_along"),
        pytest.param(3, MOMENTS, "run_along", marks=pytest.mark.soak),
        pytest.param(3, MOMENTS[::-1], "wait", marks=pytest.mark.soak),
    ],
)
def test_a_death_between_any_two_buckets_gives_all_ranks_the_right_average(
    tmp_path, groups, moments, join
):
    order_deaths(tmp_path, moments)
    found = run_groups(groups, dies_as_ordered, tmp_path, groups, on=TWO_RANKS, join=join)
    assert len(found) == 2 * groups
    assert_same_weights(found)


def leaves_parameters_unused(manager, group):
    net = Known()
    model, optimizer = wrap(manager, net)
    for step in manager.steps(2 * len(net.weights)):
        unused = step % len(net.weights)
        is_used_by_some = step < len(net.weights)
        optimizer.zero_grad()
        model(3.0, unused=[] if is_used_by_some and rank() else [unused]).backward()
        assert optimizer.step()
        for number, weight in enumerate(net.weights):
            if number != unused:
                torch.testing.assert_close(weight.grad, 3 * pattern(weight))
            elif is_used_by_some:
                torch.testing.assert_close(weight.grad, 2 * pattern(weight))
            else:
                assert weight.grad is None


@pytest.mark.soak(release=True)
def test_three_ranks_may_each_use_other_parameters():
    run_groups(1, leaves_parameters_unused, on=Processes(ranks=3))


def accumulates(manager, group):
    net, inputs = Known(), torch.arange(48.0)
    model, optimizer = wrap(manager, net)
    sampler = es.DistributedSampler(
        manager, inputs, batch_size=1, global_batch_size=12, shuffle=False
    )
    loader = DataLoader(inputs, batch_sampler=sampler)
    for batches, of_all in zip(sampler.steps(loader), inputs.split(12), strict=True):
        optimizer.zero_grad()
        for x in batches:
            model(x.item()).backward()
        assert optimizer.step()
        net.assert_gradients_of(of_all.mean().item())


def test_rows_that_were_gathered_early_are_averaged_over_all_batches_too():
    run_groups(2, accumulates, on=TWO_RANKS)


def zeroes_amid_a_pass(manager, group):
    net = Known()
    model, optimizer = wrap(manager, net)

    def run_out_of_memory(_):
        if step >= 2:
            raise torch.OutOfMemoryError

    net.weights[0].register_hook(run_out_of_memory)
    for step in manager.steps(4):
        optimizer.zero_grad()
        try:
            model(input_of(step, group, rank())).backward()
        except torch.OutOfMemoryError:
            net.zero_grad(set_to_none=False)
        assert optimizer.step()
    return net.state_dict()


def test_copies_stay_equal_if_the_script_writes_to_its_gradients_after_half_a_pass():
    assert_same_weights(run_groups(1, zeroes_amid_a_pass, on=TWO_RANKS))


def shares_memory(manager, group, way):
    """Return how many blocks of memory the gradients of three steps have had."""
    net = torch.nn.Sequential(torch.nn.Linear(3, 5), torch.nn.Linear(5, 1))
    model = es.DistributedDataParallel(manager, net, gradient_as_bucket_view=way == "option")
    optimizer = es.Optimizer(manager, sgd(net))
    if way == "option":
        for parameter in net.parameters():
            parameter.grad = torch.zeros_like(parameter)
    blocks = set()
    for _ in manager.steps(3):
        optimizer.zero_grad(set_to_none=way == "none")
        for context in (model.no_sync(), contextlib.nullcontext()):
            with context:
                model(torch.ones(2, 3)).sum().backward()
        assert optimizer.step()
        blocks |= {it.grad.untyped_storage().data_ptr() for it in net.parameters()}
    return len(blocks)


@pytest.mark.parametrize(
    "way",
    [
        "none",
        pytest.param("zeros", marks=pytest.mark.soak(release=True)),
        pytest.param("option", marks=pytest.mark.soak(release=True)),
    ],
)
def test_the_gradients_of_a_bucket_are_views_of_one_buffer(way):
    assert run_groups(1, shares_memory, way, on=TWO_RANKS) == [1, 1]


def keeps_gradients(manager, group):
    net = Known()
    model, optimizer = wrap(manager, net)
    kept, seen_by_hook = [], []
    net.weights[3].register_post_accumulate_grad_hook(
        lambda weight: seen_by_hook.append(weight.grad[0].item())
    )
    for step in manager.steps(4):
        optimizer.zero_grad()
        model(input_of(step, group, rank())).backward()
        assert optimizer.step()
        kept.append([net.weights[4].grad, net.weights[3].grad[:1]])
    assert seen_by_hook == [input_of(step, group, rank()) for step in range(4)]
    for step, gradients in enumerate(kept):
        assert [gradient[0] for gradient in gradients] == [mean_input(step, 1)] * 2


def test_hooks_see_the_ranks_own_gradient_and_a_gradient_that_is_kept_keeps_its_values():
    run_groups(1, keeps_gradients, on=TWO_RANKS)


def owns_its_gradients(manager, group):
    net = torch.nn.Linear(3, 1)
    flat = torch.zeros(4)
    net.weight.grad, net.bias.grad = flat[:3].view(1, 3), flat[3:]
    model, optimizer = wrap(manager, net)
    for _ in manager.steps(3):
        flat.zero_()
        (rank() * model(torch.full([3], 4.0))).backward()
        assert optimizer.step()
    return flat.tolist()


def test_a_buffer_of_the_scripts_own_gets_the_averages():
    assert run_groups(1, owns_its_gradients, on=TWO_RANKS) == [[2.0, 2.0, 2.0, 0.5]] * 2


def reduces_on_one_rank(manager, group):
    model, optimizer = wrap(manager, Known())
    for step in manager.steps(5):
        if step == 3 and rank() == 1:
            manager.allreduce(torch.ones(1)).wait()
        make_step(model, optimizer, 1.0)


def test_ranks_of_a_large_model_whose_scripts_differ_are_told_so():
    for said in run_groups(1, reduces_on_one_rank, on=Processes(ranks=2, may_fail=True)):
        assert "their scripts differ" in said


def clamps_in_hooks(manager, group):
    net = Known()
    model, optimizer = wrap(manager, net)

    def clamp(weight):
        if not weight.is_complex():
            weight.grad.clamp_(max=1.0)

    for weight in net.weights:
        weight.register_post_accumulate_grad_hook(clamp)
    for _ in manager.steps(6):
        optimizer.zero_grad()
        model(2.0).backward()
        assert optimizer.step()
    return [weight.detach() for weight in net.weights if not weight.is_complex()]


@pytest.mark.parametrize("ranks", [pytest.param(1, marks=pytest.mark.soak(release=True)), 2])
def test_what_a_hook_makes_of_its_gradient_is_averaged(ranks):
    for weights in run_groups(1, clamps_in_hooks, on=Processes(ranks=ranks)):
        assert torch.cat(weights).add(0.6).abs().max() < 1e-6


def scales_all_in_the_last_hook(manager, group):
    net = Known()
    model, optimizer = wrap(manager, net)

    def halve_earlier_gradients(_):
        for weight in net.weights[1:]:
            weight.grad.mul_(0.5)

    net.weights[0].register_hook(halve_earlier_gradients)
    for _ in manager.steps(3):
        optimizer.zero_grad()
        model(2.0).backward()
        assert optimizer.step()
    return net.state_dict()


def test_copies_stay_equal_if_a_hook_writes_to_gradients_that_are_on_their_way():
    assert_same_weights(run_groups(1, scales_all_in_the_last_hook, on=TWO_RANKS))
