"""A group that has rejoined, and counts its steps by itself, ends when the older ones do."""

import contextlib
import threading

import pytest
import torch

import everstep as es
from tests.replica_groups.checkpoints.training import saved
from tests.replica_groups.engine.rejoin_loops import (
    ALONE,
    DIES_AT,
    TOGETHER,
    X,
    die_soon,
    train_on,
    train_until_joined,
)
from tests.replica_groups.loops.rejoins import wait_for_joiner
from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.waiting import wait_until

DEADLINE_S = 30.0


@pytest.fixture(params=["wait", pytest.param("run_along", marks=pytest.mark.soak)], autouse=True)
def join(request, monkeypatch):
    monkeypatch.setenv("EVERSTEP_JOIN", request.param)
    return request.param


def is_first_life(folder, group, rank=0):
    marker = folder / f"started {group} {rank}"
    was_there = marker.exists()
    marker.touch()
    return not was_there


def counts_by_itself(manager, group, victim, folder):
    rank, _ = manager._engine.participant.group_place()
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    es.Checkpointer(manager, folder / "checkpoints")
    if group != victim:
        step = train_until_joined(manager, model, optimizer, DIES_AT)
        return step, bool(manager.is_main), manager.participating_rank()
    if is_first_life(folder, group, rank):
        die_soon(model, optimizer)
    with pytest.raises(es.GroupDrained) as caught:
        train_on(model, optimizer)
    assert caught.value.code == 0
    return manager.current_step(), bool(manager.is_main), saved(folder / "checkpoints")


@pytest.mark.parametrize("victim", [0, 1])
def test_it_ends_after_the_last_checkpoint_and_leaves_the_final_model_to_another(
    victim, tmp_path, caplog
):
    caplog.set_level("INFO")
    results = run_groups(2, counts_by_itself, victim, tmp_path)
    last_step, is_main, rank = results[1 - victim]
    assert (is_main, rank) == (True, 0)
    assert results[victim] == (last_step, False, [last_step])
    assert caplog.text.count(f"saved {tmp_path}") == 1
    assert f"the other groups have finished this job at step {last_step}" in caplog.text


def lingers_on_rank_0(manager, group, folder):
    """Group 0 rejoins, and leaves first. Rank 0 of group 1 ends only after that, rank 1 before."""
    rank, _ = manager._engine.participant.group_place()
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    es.Checkpointer(manager, folder / "checkpoints", timeout_s=DEADLINE_S)
    if group == 0 and is_first_life(folder, group, rank):
        die_soon(model, optimizer)
    while (result := make_step(model, optimizer, X)).step <= DIES_AT or result.participants < 2:
        if result.step > DIES_AT:
            wait_for_joiner(manager)
    if (group, rank) == (1, 0):
        replica = manager._engine.participant.session.runtime.replica
        wait_until(lambda: len(replica.quorum.members) == 1, DEADLINE_S)
    return result.step


@pytest.mark.parametrize("join", ["wait"])
def test_the_last_checkpoint_is_written_though_the_ranks_end_in_different_quorums(join, tmp_path):
    steps = run_groups(2, lingers_on_rank_0, tmp_path, on=Processes(ranks=2), join=join)
    assert (tmp_path / "checkpoints" / f"step-{steps[-1]}" / ".metadata").exists()


@pytest.mark.soak
def test_so_do_all_its_ranks(join, tmp_path):
    results = run_groups(2, counts_by_itself, 0, tmp_path, on=Processes(ranks=2), join=join)
    last_step = results[2][0]
    assert results == [
        *[(last_step, False, [last_step])] * 2,
        (last_step, True, 0),
        (last_step, False, 0),
    ]


def test_it_does_not_wait_for_min_replicas(tmp_path):
    stayed, rejoined = run_groups(2, counts_by_itself, 1, tmp_path, min_replicas=2)
    assert rejoined[0] == stayed[0]


def shut_down(manager, *_):
    manager.shutdown()


def drain(manager, model, optimizer):
    manager.drain()
    with contextlib.suppress(es.GroupDrained):
        train_on(model, optimizer)


def interrupt(manager, *_):
    manager.__exit__(KeyboardInterrupt, KeyboardInterrupt(), None)


def fail(manager, *_):
    manager.__exit__(ValueError, ValueError("a bug"), None)


@pytest.mark.parametrize("depart", [shut_down, drain, interrupt, fail])
def test_after_a_departure_it_trains_on(depart, tmp_path):
    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        if group == 0:
            train_until_joined(manager, model, optimizer, DIES_AT)
            return depart(manager, model, optimizer)
        if is_first_life(tmp_path, group):
            die_soon(model, optimizer)
        return train_on(model, optimizer)

    _, alone = run_groups(2, script)
    assert len(alone) == ALONE


def test_a_group_that_was_added_on_purpose_trains_on():
    alone = []

    def added(lighthouse):
        with es.Manager(lighthouse=lighthouse, replica_group_id=1) as manager:
            alone.extend(train_on(*wrap(manager, torch.nn.Linear(4, 1))))

    def script(manager, _):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        make_step(model, optimizer, X)
        lighthouse = manager._engine.participant.settings().lighthouse
        thread = threading.Thread(target=added, args=(lighthouse,))
        thread.start()
        last_step = train_until_joined(manager, model, optimizer, 0)
        manager.__exit__(None, None, None)
        thread.join()
        return last_step

    (last_step,) = run_groups(1, script)
    assert alone == [last_step + 1, last_step + 2, last_step + 3]


def test_after_a_rejoin_a_second_with_block_trains_again(tmp_path):
    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        dies = group == 1 and is_first_life(tmp_path, group)
        for step in manager.steps(DIES_AT + TOGETHER):
            if dies and step == DIES_AT:
                raise Crash
            make_step(model, optimizer, X)
        place = {
            "lighthouse": manager._engine.participant.settings().lighthouse,
            "replica_groups": 2,
        }
        manager.__exit__(None, None, None)
        both_have_left.wait()
        with es.Manager(replica_group_id=group, min_replicas=2, **place) as second:
            model, optimizer = wrap(second, torch.nn.Linear(4, 1))
            return [make_step(model, optimizer, X).step for _ in second.steps(2)]

    both_have_left = threading.Barrier(2)
    assert run_groups(2, script, min_replicas=2) == [[1, 2], [1, 2]]
