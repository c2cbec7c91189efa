"""Gradients travel between the groups in the dtype that the script names."""

import os

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import everstep as es
from everstep.replica_groups.gradients.reducer import warn_of_bfloat16
from everstep.replica_groups.manager import engine_of
from tests.replica_groups.engine.ranks.known_gradients import (
    Known,
    input_of,
    mean_input,
    pattern,
    rank,
)
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap


def make_net(width=8):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, width), nn.Linear(width, width), nn.Linear(width, width))


def train(model, optimizer, worker, steps=3):
    for step in range(steps):
        generator = torch.Generator().manual_seed(10 * step + worker)
        make_step(model, optimizer, torch.randn(2, 4, generator=generator))


def with_hook(manager, group, name):
    net, hook = make_net(600), getattr(default_hooks, name)
    if manager is None:
        model, optimizer = nn.parallel.DistributedDataParallel(net), sgd(net)
        # torch admits bfloat16 only beside NCCL, which it tells by the hook's name.
        model.register_comm_hook(None, lambda state, bucket: hook(state, bucket))
    else:
        model, optimizer = wrap(manager, net)
        model.register_comm_hook(None, hook)
    train(model, optimizer, group + int(os.environ["RANK"]), steps=1)
    return [parameter.grad for parameter in net.parameters()]


# Below its smallest normal number, float16 is rounded once here and twice by torch.
@pytest.mark.parametrize(
    ("name", "tolerance"),
    [
        ("bf16_compress_hook", 0.0),
        pytest.param("fp16_compress_hook", 2e-3, marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_hook_of_torchs_gives_the_gradients_that_it_gives_under_ddp(name, tolerance):
    plain = Processes(ranks=2, has_process_group=True, has_manager=False)
    theirs, _ = run_groups(0, with_hook, name, on=plain)
    dtype = torch.float16 if tolerance else torch.bfloat16
    for ours in run_groups(2, with_hook, name, on=Processes()):
        torch.testing.assert_close(ours, theirs, rtol=tolerance, atol=tolerance * 2**-13)
        assert all(fits_into(dtype, gradient) for gradient in ours)


def fits_into(dtype, gradient):
    return gradient.dtype == torch.float32 and gradient.equal(gradient.to(dtype).float())


def as_copies(manager, group):
    net = Known()
    model = es.DistributedDataParallel(manager, net, reduce_dtype=torch.bfloat16)
    optimizer = es.Optimizer(manager, sgd(net))
    for step in manager.steps(3):
        optimizer.zero_grad()
        model(input_of(step, group, rank()) / 3).backward()
        assert optimizer.step()
        for weight in net.weights:
            exact = mean_input(step, 2) / 3 * pattern(weight)
            torch.testing.assert_close(weight.grad, exact, rtol=2**-7, atol=0)
        assert fits_into(torch.bfloat16, net.weights[-1].grad)
    return net.state_dict()


def test_copies_stay_equal_with_16_bits_between_the_groups():
    assert_same_weights(run_groups(2, as_copies, on=Processes(ranks=2)))


def sharded(manager, group):
    net = make_net()
    if manager is None:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    else:
        mesh = init_device_mesh("cpu", (2,))
    fully_shard(net[1], mesh=mesh)
    fully_shard(net, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.bfloat16))
    model, optimizer = (net, sgd(net)) if manager is None else wrap(manager, net)
    train(model, optimizer, 2 * group + int(os.environ["RANK"]))
    return [parameter.to_local().detach() for parameter in net.parameters()]


def test_fsdp2s_policy_of_each_module_gives_the_weights_of_hsdp():
    hsdp = run_groups(0, sharded, on=Processes(ranks=4, has_process_group=True, has_manager=False))
    ours = run_groups(2, sharded, on=Processes(ranks=2, has_process_group=True))
    assert_same_weights([hsdp, ours])


def test_sparse_and_unused_parameters_stay_so():
    def script(manager, group):
        net = nn.Embedding(4, 2, sparse=True)
        net.unused = nn.Parameter(torch.ones(1))
        model = es.DistributedDataParallel(manager, net, reduce_dtype=torch.float16)
        optimizer = es.Optimizer(manager, sgd(net))
        model(torch.tensor([group])).sum().backward()
        assert optimizer.step()
        assert net.unused.grad is None
        return net.weight.grad.coalesce().values().tolist()

    assert run_groups(2, script) == [[[0.5, 0.5]] * 2] * 2


def test_equal_batches_are_noticed_in_spite_of_the_rounding(caplog):
    def script(manager, group):
        net = make_net()
        model = es.DistributedDataParallel(manager, net, reduce_dtype=torch.bfloat16)
        train(model, es.Optimizer(manager, sgd(net)), worker=0, steps=7)

    run_groups(2, script)
    assert "same batches" in caplog.text


def test_a_sum_in_bfloat16_over_hundreds_of_groups_is_warned_of_once(caplog):
    with es.Manager() as manager:
        for groups in (64, 1000, 1000):
            warn_of_bfloat16(engine_of(manager), groups)
    (warning,) = caplog.messages
    assert "1000" in warning
    assert "reduce_dtype=torch.float32" in warning


@pytest.mark.parametrize("dtype", ["bf16", torch.int8])
def test_another_dtype_is_refused_with_the_possible_ones(dtype):
    with pytest.raises(es.ConfigError, match=r"use torch\.bfloat16"):
        es.DistributedDataParallel(es.Manager(), make_net(), reduce_dtype=dtype)


def test_another_hook_or_group_is_refused_with_the_remedy():
    model = es.DistributedDataParallel(es.Manager(), make_net())
    with pytest.raises(es.ConfigError, match=r"powerSGD_hook.*pass torch's bf16_compress_hook"):
        model.register_comm_hook(None, powerSGD_hook.powerSGD_hook)
    with pytest.raises(es.ConfigError, match="pass None"):
        model.register_comm_hook(object(), default_hooks.bf16_compress_hook)
