"""Presences of one replica group: a wish to leave is kept from the start on, and a script that continues is ended."""

import contextlib
import os
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection

import pytest
import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined]

import everstep as es
from everstep.core.member.replica_config import ReplicaConfig
from everstep.replica_groups.engine.member.group_runtime import (
    EXIT_GRACE_S,
    FollowerRuntime,
    make_runtime,
)
from everstep.replica_groups.engine.member.rank_exchange import RankExchange
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.settings.config import GroupSettings, ManagerSettings
from tests.support.kit.forks import Forked
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.waiting import wait_until

DEADLINE_S = 20.0
LATE_S = 15.0  # of a process on a busy machine
RANKS = 3


@contextlib.contextmanager
def runtimes() -> Iterator[list[MemberRuntime]]:
    """Of the ranks of one group without a lighthouse, none of them started."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    places = [
        GroupSettings(rank=rank, size=RANKS, store=("127.0.0.1", store.port))
        for rank in range(RANKS)
    ]
    config = ReplicaConfig(replica_id="0", nonce="n")
    yield [make_runtime(ManagerSettings(group=place), config, "127.0.0.1") for place in places]


@pytest.mark.parametrize("rank", range(RANKS))
def test_a_rank_that_is_to_leave_before_its_leader_has_begun_takes_its_group_along(
    rank: int,
) -> None:
    with runtimes() as team, ThreadPoolExecutor(RANKS) as threads:
        asked = team[rank]
        asked.ask_to_leave(20.0)
        first = [p for p in team if p is team[0] or p is asked]
        starts = [threads.submit(p.__enter__) for p in first]
        # one rank is still missing: the leader's machine is not made
        if isinstance(asked, FollowerRuntime):
            wait_until(lambda: not asked._requests_to_leave, DEADLINE_S)
        starts += [threads.submit(p.__enter__) for p in team if p not in first]
        for start in starts:
            start.result(DEADLINE_S)
        for runtime in team:
            with runtime.changed:
                assert runtime.changed.wait_for(
                    lambda p=runtime: p.replica.departure.has_left, DEADLINE_S
                )  # type: ignore[misc]
        for end in [threads.submit(p.__exit__, None, None, None) for p in team]:
            end.result(DEADLINE_S)


def test_ranks_whose_store_has_an_ipv6_address_find_each_other() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6")
    store = TCPStore("::1", 0, is_master=True, wait_for_workers=False)

    def join_and_leave(rank: int) -> None:
        place = GroupSettings(rank=rank, size=2, store=("::1", store.port))
        config = ReplicaConfig(replica_id="0", nonce="n")
        with make_runtime(ManagerSettings(group=place), config, None) as runtime:
            assert runtime.group_peers is not None

    with ThreadPoolExecutor(2) as threads:
        leader = threads.submit(join_and_leave, 0)
        # A leader that cannot start fails at once, and a follower would wait long for it.
        wait_until(lambda: leader.done() or store.num_keys() > 0, DEADLINE_S)
        if not leader.done():
            join_and_leave(1)
        leader.result(DEADLINE_S)


def obstinate(rank: int, port: int, pipe: Connection) -> None:
    """A script that takes no notice: rank 1 never comes back to Everstep, the others continue whatever is raised."""
    os.environ |= {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
    }
    with es.Manager(lighthouse=None, group_rank=rank, group_size=RANKS) as manager:
        manager.start_step()
        pipe.send("in")
        if rank == 1:
            pipe.recv()  # a C call, and nobody ever sends
        while True:
            with contextlib.suppress(BaseException):
                manager.start_step()
                time.sleep(0.01)


@pytest.mark.soak
@pytest.mark.parametrize("victim", [2, 0])
def test_a_script_that_does_not_react_to_the_failure_of_its_group_is_ended(victim: int) -> None:
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    with contextlib.ExitStack() as stack:
        team = [stack.enter_context(Forked(obstinate, rank, store.port)) for rank in range(RANKS)]
        assert [rank.receive() for rank in team] == ["in"] * RANKS
        team[victim].signal(signal.SIGKILL)
        killed_at = time.monotonic()
        for rank, forked in enumerate(team):
            forked.process.join(killed_at + EXIT_GRACE_S + LATE_S - time.monotonic())
            assert forked.process.exitcode == (-signal.SIGKILL if rank == victim else 1), rank
        assert time.monotonic() - killed_at > EXIT_GRACE_S / 2, (
            "the scripts had time to end by themselves"
        )


class SlowWork:
    """A collective that takes longer than one slice of the wait."""

    def is_completed(self):
        return False

    def wait(self, meanwhile):
        meanwhile()


def is_wait_interrupted(runtime):
    with contextlib.suppress(es.GroupDrained):
        runtime.group_peers.wait(SlowWork())
        return False
    return True


def test_ranks_that_have_left_the_job_finish_their_collectives_until_one_script_ends() -> None:
    """After its last step a script may still evaluate, which broadcasts the module's buffers."""
    with runtimes() as team, ThreadPoolExecutor(RANKS) as threads:
        list(threads.map(lambda runtime: runtime.__enter__(), team))
        first, *others = team
        first.ask_to_leave(20.0)
        wait_until(lambda: all(runtime.replica.departure.has_left for runtime in team), DEADLINE_S)
        was_interrupted = any(map(is_wait_interrupted, team))
        ends = [threads.submit(first.__exit__, None, None, None)]
        wait_until(lambda: all(map(is_wait_interrupted, others)), DEADLINE_S)
        ends += [threads.submit(runtime.__exit__, None, None, None) for runtime in others]
        for end in ends:
            end.result(DEADLINE_S)
    assert not was_interrupted


def test_a_leader_that_has_left_begins_no_step_without_its_followers() -> None:
    with runtimes() as team, ThreadPoolExecutor(RANKS) as threads:
        list(threads.map(lambda runtime: runtime.__enter__(), team))
        leader = team[0]
        leader.ask_to_leave(20.0)
        wait_until(lambda: leader.replica.departure.has_left, DEADLINE_S)
        try:
            with pytest.raises(es.GroupDrained):
                leader.begin_attempt()
        finally:
            list(threads.map(lambda runtime: runtime.__exit__(None, None, None), team))


@pytest.mark.soak
def test_ranks_that_make_their_checkpointer_after_a_group_peer_was_drained_are_drained_too():
    with runtimes() as team, ThreadPoolExecutor(RANKS) as threads:
        list(threads.map(lambda runtime: runtime.__enter__(), team))
        team[0].ask_to_leave(20.0)
        wait_until(lambda: all(runtime.replica.departure.has_left for runtime in team), DEADLINE_S)
        try:
            for runtime in team[:2]:
                with pytest.raises(es.GroupDrained):
                    RankExchange(runtime).exchange("folder", b"x", awaited="to make theirs")
        finally:
            list(threads.map(lambda runtime: runtime.__exit__(None, None, None), team))


def is_saved_before_the_drain(manager, _group, folder):
    calls = []
    model, optimizer = wrap(manager, torch.nn.Linear(2, 1))
    manager.register_state_dict_fn("calls", lambda _: None, lambda: calls.append(1) or {})
    es.Checkpointer(manager, folder, every_steps=1)
    make_step(model, optimizer, torch.ones(1, 2))
    dist.barrier()
    manager.drain()
    wait_until(lambda: manager._engine.participant.session.runtime.view().has_left, DEADLINE_S)
    calls.clear()
    with pytest.raises(es.GroupDrained):
        manager.start_step()
    return bool(calls)


def test_ranks_without_a_lighthouse_begin_a_due_checkpoint_before_they_are_drained(tmp_path):
    """A group peer that has not heard of the drain yet may be in `state_dict()`, a collective."""
    on = Processes(ranks=2, has_process_group=True)
    assert run_groups(0, is_saved_before_the_drain, tmp_path, on=on) == [True, True]
