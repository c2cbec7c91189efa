"""A flipped bit in a model that takes 100 steps to compare reaches no resume, and no majority."""

import contextlib
import os
import shutil

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import everstep as es
from tests.replica_groups.checkpoints.training import saved, wait_for_saves
from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import make_step, wrap


def large_net():
    """The end of its table has its turn in the steps 99, 199 and so on."""
    net = torch.nn.Linear(4, 2)
    net.table = torch.nn.Parameter(torch.ones(4_000_000), requires_grad=False)
    return net


def table_of(net):
    table = net.table.detach()
    return table.to_local() if hasattr(table, "to_local") else table


def train(manager, group, folder, flip_at=None, steps=18, is_sharded=False):
    """Flip a bit in the last rank of group 0. Return the first step, and the weight at the end."""
    net = large_net()
    if is_sharded:
        fully_shard(net, mesh=init_device_mesh("cpu", (2,)))
    is_last_rank = os.environ.get("RANK") != "0"
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, folder, every_steps=5, keep=1)
    began_at = manager.current_step()
    for step in manager.steps(steps):
        wait_for_saves()
        make_step(model, optimizer, torch.ones(2, 4))
        if (step, group) == (flip_at, 0) and is_last_rank:
            table_of(net)[-1] = 1.5
    return began_at, table_of(net)[-1].item()


@pytest.mark.parametrize(
    ("flip_at", "resumes_at"),
    [
        (12, 10),
        pytest.param(2, 0, marks=pytest.mark.soak(release=True)),
        pytest.param(16, 15, marks=pytest.mark.soak(release=True)),
    ],
    ids=["periodic", "first", "last"],
)
def test_two_groups_resume_before_the_checkpoint_that_a_flip_would_reach(
    tmp_path, flip_at, resumes_at
):
    with pytest.raises(es.ReplicasDiffer):
        run_groups(2, train, tmp_path, flip_at)
    assert run_groups(2, train, tmp_path) == [(resumes_at, 1.0)] * 2
    assert saved(tmp_path) == [18]
    # Without a step to make, one group could end the job before the other has come.
    assert run_groups(2, train, tmp_path, None, 19) == [(18, 1.0)] * 2


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("groups", "is_sharded"),
    [(1, False), *(pytest.param(2, it, marks=pytest.mark.soak) for it in (True, False))],
)
def test_a_flip_on_the_second_rank_reaches_no_resume(tmp_path, groups, is_sharded):
    on = Processes(ranks=2, has_process_group=is_sharded, may_fail=True)
    endings = run_groups(groups, train, tmp_path, 7, 12, is_sharded, on=on)
    assert "ReplicasDiffer" in str(endings)
    endings = run_groups(groups, train, tmp_path, None, 6, is_sharded, on=on)
    assert endings == [(5, 1.0)] * 2 * groups


def test_a_job_does_not_begin_anew_because_its_good_checkpoint_is_missing(tmp_path):
    with pytest.raises(es.ReplicasDiffer):
        run_groups(2, train, tmp_path, 7)
    shutil.rmtree(tmp_path / "step-5")
    with pytest.raises(es.ConfigError, match="everstep rollback 10 --folder"):
        run_groups(1, train, tmp_path)


@pytest.mark.parametrize(
    ("odd", "resumes_at"), [(0, 5), pytest.param(1, 10, marks=pytest.mark.soak)]
)
def test_with_a_majority_only_the_odd_groups_checkpoint_is_skipped(tmp_path, odd, resumes_at):
    def script(manager, group):
        net = large_net()
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, tmp_path / "run", every_steps=5)
        for step in manager.steps(90):
            wait_for_saves()
            if (step, group) == (13, 2):
                shutil.copytree(tmp_path / "run", tmp_path / "at the power cut")
            result = make_step(model, optimizer, torch.ones(2, 4))
            if (step, group) == (7, odd):
                table_of(net)[-1] = 1.5
            if step > 13 and result.participants == 3:
                return

    run_groups(3, script)
    assert run_groups(1, train, tmp_path / "at the power cut", None, 0) == [(resumes_at, 1.0)]


def test_a_flip_in_the_optimizer_counts_against_a_checkpoint_whose_weights_were_equal(tmp_path):
    def script(manager, group):
        net = large_net()
        adam = torch.optim.Adam([net.weight, net.bias])
        model, optimizer = wrap(manager, net, adam)
        es.Checkpointer(manager, tmp_path, every_steps=5)
        if began_at := manager.current_step():
            return began_at
        for step in manager.steps(18):
            wait_for_saves()
            make_step(model, optimizer, torch.ones(2, 4))
            if (step, group) == (9, 0):
                adam.state[net.bias]["exp_avg"][0] = 1e3
        return 0

    with pytest.raises(es.ReplicasDiffer):
        run_groups(2, script)
    assert run_groups(2, script) == [5, 5]


def test_a_job_that_is_stopped_compares_its_weights_before_its_last_checkpoint(tmp_path):
    def script(manager, group):
        net = large_net()
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, tmp_path)
        for step in manager.steps(1000):
            make_step(model, optimizer, torch.ones(2, 4))
            if step == 3:
                table_of(net)[-1] += group
                manager.drain()

    with pytest.raises(es.ReplicasDiffer):
        run_groups(2, script)
    # On a slow machine an emergency save comes before the comparison, and is marked as bad
    # afterwards.
    assert saved(tmp_path) == [] or any(tmp_path.glob("step-4/*.doubted"))


def interrupt_once_the_weights_differ(manager, group, folder):
    net = torch.nn.Linear(4, 2)
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, folder)
    try:
        for step in manager.steps(10):
            make_step(model, optimizer, torch.ones(2, 4))
            if step == 3:
                net.bias.detach().add_(group + int(os.environ.get("RANK", "0")))
    except es.ReplicasDiffer:
        raise KeyboardInterrupt from None


@pytest.mark.parametrize(("groups", "ranks"), [(2, 1), pytest.param(1, 2, marks=pytest.mark.soak)])
def test_no_emergency_saves_weights_that_were_found_to_differ(tmp_path, groups, ranks):
    on = Processes(ranks=ranks, may_fail=True)
    endings = run_groups(groups, interrupt_once_the_weights_differ, tmp_path, on=on)
    assert "KeyboardInterrupt" in str(endings)
    assert saved(tmp_path) == []


@pytest.mark.soak(release=True)
def test_another_group_writes_the_last_checkpoint_if_the_writer_is_outvoted(tmp_path):
    with contextlib.suppress(es.GroupDrained):
        run_groups(3, train, tmp_path, 6, 9)
    assert run_groups(1, train, tmp_path, None, 0) == [(9, 1.0)]


def rejoin_from_a_flipped_donor(manager, group, groups, crashed):
    net = large_net()
    model, optimizer = wrap(manager, net)
    together = 0
    for step in manager.steps(10_000):
        result = make_step(model, optimizer, torch.ones(2, 4))
        if (step, group) == (2, 0):
            table_of(net)[-1] = 1.5
        if (step, group) == (3, groups - 1) and not crashed:
            crashed.append(group)
            raise Crash
        together = together + 1 if result.participants == groups else 0
        if together == 10:
            break
    return table_of(net)[-1].item()


@pytest.mark.soak(release=True)
def test_a_donor_and_its_joiner_do_not_outvote_the_healthy_group():
    with pytest.raises(es.ReplicasDiffer):
        run_groups(3, rejoin_from_a_flipped_donor, 3, [])


@pytest.mark.soak
def test_two_healthy_groups_outvote_a_donor_and_its_joiner():
    assert run_groups(4, rejoin_from_a_flipped_donor, 4, []) == [1.0] * 4
