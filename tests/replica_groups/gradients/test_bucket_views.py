"""Groups of one rank get the buffer in which they have reduced, if that is asked for or harmless."""

import pytest
import torch

import everstep as es
from tests.replica_groups.engine.ranks.known_gradients import Known
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap


def new_net():
    return torch.nn.Sequential(torch.nn.Linear(3, 5), torch.nn.Linear(5, 1))


def wrap_with_views(manager, net, **options):
    model = es.DistributedDataParallel(manager, net, gradient_as_bucket_view=True, **options)
    return model, es.Optimizer(manager, sgd(net))


def blocks_of(net):
    return {parameter.grad.untyped_storage().data_ptr() for parameter in net.parameters()}


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("passes", [1, 2])
def test_the_gradients_of_a_bucket_stay_in_one_buffer(set_to_none, passes):
    def train(manager, group):
        net = new_net()
        model, optimizer = wrap_with_views(manager, net)
        blocks = set()
        for _ in manager.steps(3):
            optimizer.zero_grad(set_to_none=set_to_none)
            for _ in range(passes):
                model(torch.ones(2, 3) + group).sum().backward()
                blocks |= blocks_of(net)
            assert optimizer.step()
        return blocks

    # Of two passes, each needs a buffer, and the two may change places.
    assert all(len(blocks) <= passes for blocks in run_groups(2, train))


def test_accumulated_and_clipped_gradients_are_the_averages():
    def train(manager, group):
        net = Known()
        model, optimizer = wrap_with_views(manager, net)
        for step in manager.steps(4):
            optimizer.zero_grad(set_to_none=step != 2)
            with model.no_sync():
                model(1.0 + group).backward()
            model(step + 2.0 * group).backward()
            net.assert_gradients_of(step + 2.5)
            for weight in net.weights:
                weight.grad.mul_(2)
            model(4.0 * group).backward()
            net.assert_gradients_of(2 * step + 7)
            assert optimizer.step()
        return net.state_dict()

    assert_same_weights(run_groups(2, train))


def test_a_gradient_that_the_script_keeps_past_zero_grad_keeps_its_values():
    def train(manager, group):
        net = Known()
        model, optimizer = wrap_with_views(manager, net)
        kept = []
        for step in manager.steps(4):
            optimizer.zero_grad()
            model(step + 2.0 * group).backward()
            assert optimizer.step()
            kept.append(net.weights[3].grad[:1])
        return [gradient.item() for gradient in kept]

    assert run_groups(2, train) == [[1, 2, 3, 4]] * 2


def test_a_script_may_wait_for_its_own_reduction_amid_a_pass_in_one_group_only():
    def train(manager, group):
        net = Known()
        model, optimizer = wrap_with_views(manager, net)

        def reduce_a_number(_):
            reduction = manager.allreduce(torch.ones(1))
            if group == 0:
                reduction.wait()

        for weight in net.weights[:3]:
            weight.register_hook(reduce_a_number)
        for step in manager.steps(3):
            optimizer.zero_grad()
            model(step + 2.0 * group).backward()
            net.assert_gradients_of(step + 1)
            assert optimizer.step()

    run_groups(2, train)


def test_gradients_that_travel_in_16_bits_keep_their_own_dtype():
    def train(manager, group):
        net = new_net()
        model, optimizer = wrap_with_views(manager, net, reduce_dtype=torch.bfloat16)
        for _ in manager.steps(2):
            assert make_step(model, optimizer, torch.ones(2, 3) + group)
        assert {parameter.grad.dtype for parameter in net.parameters()} == {torch.float32}
        return net.state_dict()

    assert_same_weights(run_groups(2, train))


class Large(torch.nn.Module):
    """Both parameters are in one bucket. After `module(x).backward()`, each gradient is `x`."""

    def __init__(self, length=1 << 16):
        super().__init__()
        self.first = torch.nn.Parameter(torch.zeros(length))
        self.second = torch.nn.Parameter(torch.zeros(length))

    def forward(self, x):
        return (x * self.first).sum() + (x * self.second).sum()


@pytest.mark.parametrize(("length", "blocks"), [(1 << 16, 1), ((1 << 16) + 1, 2)])
def test_large_new_gradients_become_views_by_default_if_they_stay_aligned(length, blocks):
    def train(manager, group):
        net = Large(length)
        model, optimizer = wrap(manager, net)
        for step in manager.steps(3):
            optimizer.zero_grad()
            model(step + 2.0 * group).backward()
            assert len(blocks_of(net)) == blocks
            assert (net.first.grad == step + 1).all()
            assert optimizer.step()

    run_groups(2, train)


@pytest.mark.parametrize("way", ["from_a_hook", "as_an_array", "set_by_the_script"])
def test_by_default_a_gradient_that_the_script_knows_gets_the_average(way):
    def train(manager, group):
        net = Large()
        known = []
        if way != "set_by_the_script":
            take = torch.Tensor.numpy if way == "as_an_array" else lambda it: it
            net.first.register_post_accumulate_grad_hook(lambda it: known.append(take(it.grad)))
        model, optimizer = wrap(manager, net)
        for step in manager.steps(3):
            optimizer.zero_grad()
            if way == "set_by_the_script":
                known.append(torch.zeros_like(net.first))
                net.first.grad = known[-1][:]
            model(step + 2.0 * group).backward()
            net.first.grad.mul_(2)
            assert (known[-1] == 2 * step + 2).all()
            assert optimizer.step()

    run_groups(2, train)


def test_by_default_the_gradients_that_a_script_collects_keep_one_bucket_at_most():
    def train(manager, group):
        net = Large()
        model, optimizer = wrap(manager, net)
        kept = []
        for step in manager.steps(4):
            optimizer.zero_grad()
            model(step + 2.0 * group).backward()
            assert optimizer.step()
            kept.append(net.first.grad)
        return [(it[0].item(), it.untyped_storage().nbytes() // it.nbytes) for it in kept]

    assert run_groups(2, train) == [[(1, 2), (2, 1), (3, 1), (4, 1)]] * 2
