"""A group whose weights are not finite is excluded from the average, and takes the others' weights."""

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.known_changes import KnownChanges, change_of, error_max
from tests.support.kit.groups import Processes, run_groups


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize(
    ("value", "options"),
    [
        (torch.nan, {}),
        (torch.inf, {"should_quantize": True, "delay": 2}),
        soak(-torch.inf, {"delay": 2}),
        soak(torch.nan, {"should_quantize": True}),
    ],
)
def test_the_average_is_that_of_the_other_groups_and_the_log_names_the_group(
    value, options, caplog
):
    def script(manager, group):
        known = KnownChanges(manager, group, [torch.zeros(9000)], **options)

        def spoil(step):
            if group == 1 and step == 1:
                known.net[0].data[301] = value

        assert known.average(spoil)
        (first,) = known.weights()
        known.checked_average(error_max("should_quantize" in options))
        return first

    for weight in run_groups(3, script):
        expected = -(change_of(0, weight) + change_of(2, weight)) / 2
        atol = error_max("should_quantize" in options)
        torch.testing.assert_close(weight, expected, rtol=0.0, atol=atol)
    assert caplog.text.count("the weights of group 1 are not finite before average 1") == 1
    assert "skip_nonfinite" not in caplog.text


@pytest.mark.parametrize(
    ("kind", "options", "bad"),
    [
        (es.LocalSGD, {}, 40),
        (es.DiLoCo, {"fragments": 2, "delay": 1, "alpha": 0.5}, 60),
        soak(es.DiLoCo, {}, 0),
        soak(es.DiLoCo, {"fragments": 2}, 40),
    ],
)
def test_one_nan_batch_leaves_nothing_behind_in_weights_moments_or_buffers(
    kind, options, bad, caplog
):
    inputs = torch.randn(192, 8, generator=torch.Generator().manual_seed(0))
    inputs[bad] = torch.nan

    def script(manager, _):
        net = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8))
        adamw = torch.optim.AdamW(net.parameters())
        local = kind(manager, net, adamw, sync_every=4, **options)
        sampler = es.DistributedSampler(manager, inputs, batch_size=4, shuffle=False)
        for x in sampler.batches(DataLoader(inputs, batch_sampler=sampler)):
            adamw.zero_grad()
            net(x).square().mean().backward()
            if result := local.step():
                moments = [it for state in adamw.state.values() for it in state.values()]
                assert all(it.isfinite().all() for it in [*net.state_dict().values(), *moments])
        return [each.weight for each in result.contributions.values()]

    assert run_groups(2, script) == [[1, 1]] * 2
    assert caplog.text.count("are not finite before average") == 1


def spoils_one_shard(manager, group):
    net = fully_shard(nn.Linear(4, 4))
    sgd = torch.optim.SGD(net.parameters(), lr=0.1)
    local = es.LocalSGD(manager, net, sgd, sync_every=2, ranks="parts")
    for step in range(2):
        sgd.zero_grad()
        net(torch.ones(2, 4)).sum().backward()
        if (group, torch.distributed.get_rank(), step) == (1, 1, 1):
            net.weight.grad.to_local().fill_(torch.nan)
        result = local.step()
    return [each.weight for each in result.contributions.values()], net.weight.full_tensor()


@pytest.mark.soak
def test_a_group_is_excluded_as_a_whole_if_one_ranks_shard_is_not_finite():
    results = run_groups(2, spoils_one_shard, on=Processes(ranks=2, has_process_group=True))
    for weights, parameter in results:
        assert weights == [1, 0]
        assert parameter.isfinite().all()
        assert torch.equal(parameter, results[0][1])


def always_spoils(manager, group, spoilt):
    known = KnownChanges(manager, group, [torch.zeros(9)])

    def spoil(step):
        if group in spoilt and step == 1:
            known.net[0].data[0] = torch.nan

    while manager.current_step() < 12:
        known.average(spoil)
    return manager.current_step()


def test_a_job_in_which_no_group_stays_finite_ends_with_an_error():
    with pytest.raises(es.CannotTrain, match="no group has had finite weights in 10 averages"):
        run_groups(2, always_spoils, (0, 1))


@pytest.mark.soak
def test_a_group_that_never_stays_finite_ends_and_the_other_continues():
    healthy, spoilt = run_groups(2, always_spoils, (1,), on=Processes(may_fail=True))
    assert healthy == 12
    assert "SuspectMachine" in spoilt
