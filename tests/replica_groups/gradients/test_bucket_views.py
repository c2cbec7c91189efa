"""With `gradient_as_bucket_view`, groups of one rank get the buffer in which they have reduced."""

import pytest
import torch

import everstep as es
from tests.replica_groups.engine.ranks.known_gradients import Known
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd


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
