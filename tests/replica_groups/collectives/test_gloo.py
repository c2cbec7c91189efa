"""GlooProcessGroup among real processes: aborts, kills, stops, reconfigurations."""

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest
import torch

from everstep.core.types import LocalProtocolError, QuorumId
from everstep.errors import ConfigError, PeerLost, StepInterrupted
from everstep.replica_groups.collectives.gloo import HELPER_NAME, GlooGroup, GlooProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.replica_groups.collectives.rebuilt import RebuiltProcessGroup
from everstep.replica_groups.collectives.store import HostedStore
from tests.replica_groups.collectives.members import DEADLINE_S, Member, Outcome, configure, members
from tests.support.ports import reserved_port
from tests.support.proc import is_alive
from tests.support.waiting import wait_until

ABORT_BOUND_S = 3.0  # milliseconds on an idle machine; below every timeout


@pytest.fixture
def store() -> Iterator[str]:
    with HostedStore() as hosted:
        yield hosted.address


def abort(group: list[Member], seq: int) -> float:
    """Abort on every member; the instant before the first order."""
    began_at = time.monotonic()
    orders = [m.begin("abort", seq) for m in group]
    for member, order in zip(group, orders, strict=True):
        assert member.outcome(order).took_s < ABORT_BOUND_S
    return began_at


def outcomes(group: list[Member], order: str, *args: object) -> list[Outcome]:
    numbers = [m.begin(order, *args) for m in group]
    return [m.outcome(number) for m, number in zip(group, numbers, strict=True)]


def assert_interrupted_soon(results: list[Outcome], since: float) -> None:
    for result in results:
        assert result.error in ("StepInterrupted", "PeerLost"), result
        assert result.ended_at - since < ABORT_BOUND_S, result


def wait_until_reducing(group: list[Member]) -> None:
    """Every member is within a stream of allreduces: each keeps its CPU or its peers busy."""
    for member in group:
        member.do("ping")


def test_members_sum_and_take_extremes(store: str) -> None:
    with members(3) as group:
        configure(group, 1, store)
        for op, expected in (
            (ReduceOp.SUM, [3.0, 6.0]),
            (ReduceOp.MIN, [1.0, 2.0]),
            (ReduceOp.MAX, [1.0, 2.0]),
        ):
            assert [o.value for o in outcomes(group, "allreduce", [1.0, 2.0], op)] == [expected] * 3


@pytest.mark.parametrize("count", [3, pytest.param(5, marks=pytest.mark.soak(release=True))])
@pytest.mark.timed
def test_a_peer_killed_in_an_allreduce_raises_on_every_survivor_and_they_continue_at_once(
    store: str, count: int
) -> None:
    with members(count) as group:
        configure(group, 1, store)
        running = [m.begin("reduce_many", 10_000) for m in group]
        wait_until_reducing(group)
        victim, survivors = group[1], [*group[:1], *group[2:]]
        victim.kill()
        since = abort(survivors, 1)
        assert_interrupted_soon(
            [
                m.outcome(number)
                for m, number in zip(group, running, strict=True)
                if m is not victim
            ],
            since,
        )
        configure(survivors, 2, store)
        results = outcomes(survivors, "allreduce", [1.0])
        assert [o.value for o in results] == [[count - 1.0]] * (count - 1)


@pytest.mark.timed
def test_an_allreduce_stuck_on_a_stopped_peer_raises_when_aborted(store: str) -> None:
    with members(3) as group:
        configure(group, 1, store)
        group[2].signal(signal.SIGSTOP)
        stuck = [m.begin("allreduce", [1.0]) for m in group[:2]]
        for member in group[:2]:
            member.do("ping")
        since = abort(group[:2], 1)
        assert_interrupted_soon(
            [m.outcome(n) for m, n in zip(group[:2], stuck, strict=True)], since
        )
        configure(group[:2], 2, store)
        assert [o.value for o in outcomes(group[:2], "allreduce", [1.0])] == [[2.0]] * 2


def test_a_member_connects_to_its_neighbours_and_to_all_only_for_an_all_to_all(store: str) -> None:
    wires = 2 * 3
    with members(8) as group:
        configure(group, 1, store)
        assert [o.value[-1] for o in outcomes(group, "allreduce", [1.0] * 300_000)] == [8.0] * 8
        assert [m.do("connections") for m in group] == [wires + 2] * 8
        assert [o.value for o in outcomes(group, "all_to_all")] == [list(range(8))] * 8
        assert [m.do("connections") for m in group] == [wires + 7] * 8


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.timed
def test_an_all_to_all_that_a_member_never_joins_is_aborted_and_leaves_nothing(
    store: str, is_first: bool
) -> None:
    with members(5) as group:
        survivors = group[:4]
        configure(survivors, 1, store)
        before = [m.do("census") for m in survivors]
        # With this timeout, only the abort can end the operation.
        built = [m.begin("configure", 2, rank, 5, store, 600.0) for rank, m in enumerate(group)]
        assert not any(m.outcome(n).error for m, n in zip(group, built, strict=True))
        if not is_first:
            outcomes(group, "all_to_all")
        stuck = [m.begin("all_to_all") for m in survivors]
        wait_until_reducing(survivors)
        since = abort(survivors, 2)
        assert_interrupted_soon(
            [m.outcome(n) for m, n in zip(survivors, stuck, strict=True)], since
        )
        configure(survivors, 3, store)
        wait_until(
            lambda: is_within(before, [m.do("census") for m in survivors]),
            what="all of the aborted group is gone",
        )


@pytest.mark.parametrize("count", [4, 12])  # of twelve, some have no connection to the victim
@pytest.mark.timed
def test_every_survivor_names_a_killed_peer_by_its_rank_without_any_abort(
    store: str, count: int
) -> None:
    with members(count) as group:
        configure(group, 1, store)
        # its helper has ended: it knows who is at the far end of which connection
        for member in group:
            member.do("census")
        survivors = [*group[:1], *group[2:]]
        running = [m.begin("reduce_many", 100_000) for m in survivors]
        group[1].kill()
        for member, number in zip(survivors, running, strict=True):
            result = member.outcome(number)
            assert (result.error, result.peer) == ("PeerLost", 1), result
            assert result.took_s < ABORT_BOUND_S
        again = group[0].outcome(group[0].begin("allreduce", [1.0]))
        assert (again.error, again.peer) == ("PeerLost", 1)
        assert again.took_s < ABORT_BOUND_S


def test_a_death_that_a_vote_finds_ends_the_allreduce_of_a_distant_member(store: str) -> None:
    with members(8) as group:
        configure(group, 1, store)
        # Rank 5 has a connection to rank 1, but none to rank 0.
        reducing = group[5].begin("allreduce", [1.0])
        group[0].kill()
        assert group[1].outcome(group[1].begin("vote")).peer == 0
        assert "closed its connection" in group[5].outcome(reducing).message


def test_what_a_member_has_sent_before_it_closed_arrives_over_a_slow_link(store: str) -> None:
    length = 2_000_000
    with members(2) as group:
        configure(group, 1, store)
        group[0].begin("broadcast_slowly", length)
        group[0].begin("close")
        assert group[1].do("broadcast_slowly", length) == length


@pytest.mark.timed
def test_a_build_waiting_for_a_member_that_never_comes_is_aborted(store: str) -> None:
    with members(2) as group:
        waiting = [m.begin("configure", 1, rank, 3, store) for rank, m in enumerate(group)]
        for member in group:
            member.do("ping")
        since = abort(group, 1)
        assert_interrupted_soon([m.outcome(n) for m, n in zip(group, waiting, strict=True)], since)
        configure(group, 2, store)


@pytest.mark.parametrize("count", [3, 5])  # a full mesh, and a ring
@pytest.mark.timed
def test_a_build_waiting_for_the_connection_of_a_stopped_member_is_aborted_and_leaves_nothing(
    store: str, count: int
) -> None:
    with members(count) as group:
        for member in group:
            configure([member], 1, store)
        before = [m.do("census") for m in group[:-1]]
        # The higher address opens the connection, so that the others wait for it.
        group[-1].begin("stop_before_connecting", 2, count - 1, count, store, "127.0.0.2", True)
        waiting = [
            m.begin("configure", 2, rank, count, store, 600.0) for rank, m in enumerate(group[:-1])
        ]
        wait_until(lambda: _state_of(group[-1].pid) == "T", what="the last member stops")
        since = abort(group[:-1], 2)
        assert_interrupted_soon(
            [m.outcome(n) for m, n in zip(group[:-1], waiting, strict=True)], since
        )
        wait_until(
            lambda: is_within(before, [m.do("census") for m in group[:-1]]),
            what="all of the build is gone",
        )


def test_a_death_during_the_introductions_ends_every_build_and_leaves_nothing(store: str) -> None:
    with members(5) as (*survivors, victim):
        configure(survivors, 0, store)
        before = [m.do("census") for m in survivors]
        victim.begin("stop_before_connecting", 1, 4, 5, store, "127.0.0.2", False)
        built = [m.begin("configure", 1, rank, 5, store, 600.0) for rank, m in enumerate(survivors)]
        wait_until(lambda: _state_of(victim.pid) == "T", what="the last member stops")
        victim.kill()
        assert {m.outcome(n).error for m, n in zip(survivors, built, strict=True)} == {"PeerLost"}
        wait_until(
            lambda: is_within(before, [m.do("census") for m in survivors]),
            what="all of the build is gone",
        )


def _state_of(pid: int) -> str:
    with open(f"/proc/{pid}/stat") as stat:
        return stat.read().rpartition(")")[2].split()[0]


def test_a_build_waits_no_longer_than_its_timeout_and_names_who_is_missing(store: str) -> None:
    with (
        GlooProcessGroup() as group,
        pytest.raises(PeerLost, match=r"ranks \[1\] did not connect") as lost,
    ):
        group.configure(
            Membership(quorum_id=QuorumId(1, 1), rank=0, size=2, store=store, timeout_s=0.2)
        )
    assert lost.value.peer == 1


def test_a_store_that_is_gone_is_said_at_once() -> None:
    with reserved_port() as port, GlooProcessGroup() as group:
        with pytest.raises(PeerLost, match="nothing is listening at the store's address"):
            group.configure(
                Membership(quorum_id=QuorumId(1, 1), rank=0, size=2, store=f"127.0.0.1:{port}")
            )


def test_a_bind_host_of_another_machine_is_an_error_of_the_operator(store: str) -> None:
    with (
        GlooProcessGroup(bind_host="192.0.2.1") as group,
        pytest.raises(ConfigError, match="bind_host"),
    ):
        group.configure(Membership(quorum_id=QuorumId(1, 1), rank=0, size=2, store=store))


def test_more_members_than_a_store_serves_are_an_error_of_the_operator(store: str) -> None:
    with (
        GlooProcessGroup() as group,
        pytest.raises(ConfigError, match="5000 replica groups are more than the 4096"),
    ):
        group.configure(Membership(quorum_id=QuorumId(1, 1), rank=0, size=5000, store=store))


@pytest.mark.timed
def test_an_abort_forbids_the_ids_up_to_it_before_they_are_configured(store: str) -> None:
    with GlooProcessGroup() as group:
        group.abort(QuorumId(1, 5))
        for seq in (4, 5):
            with pytest.raises(StepInterrupted):
                group.configure(Membership(quorum_id=QuorumId(1, seq), rank=0, size=2, store=store))
        group.configure(Membership(quorum_id=QuorumId(1, 6), rank=0, size=1))
        group.abort(QuorumId(1, 5))
        group.allreduce(torch.ones(1)).wait()
        with pytest.raises(LocalProtocolError):
            group.configure(Membership(quorum_id=QuorumId(1, 6), rank=0, size=1))
        group.abort(QuorumId(2, 0))
        with pytest.raises(StepInterrupted):
            group.allreduce(torch.ones(1))


class AbortedOnceUsable(GlooGroup):
    """The abort comes right after some thread has first found this group usable."""

    is_taken_down = False

    @property
    def is_usable(self) -> bool:
        is_usable = super().is_usable
        self.condemn()
        return is_usable

    def take_down(self) -> None:
        super().take_down()
        self.is_taken_down = True


def test_a_group_that_is_aborted_as_its_build_ends_is_taken_down() -> None:
    membership = Membership(quorum_id=QuorumId(1, 1), rank=0, size=1)
    built = AbortedOnceUsable(membership, None, 1, needs_full_mesh=False)
    with RebuiltProcessGroup(lambda _: built, HELPER_NAME) as group, suppress(StepInterrupted):
        group.configure(membership)
    assert built.is_taken_down


def test_a_group_of_one_is_the_identity() -> None:
    with GlooProcessGroup() as group:
        group.configure(Membership(quorum_id=QuorumId(1, 1), rank=0, size=1))
        tensor = torch.tensor([1.0, 2.0])
        work = group.allreduce(tensor)
        work.wait()
        assert work.is_completed()
        assert tensor.tolist() == [1.0, 2.0]
        assert (group.rank, group.size, group.quorum_id) == (0, 1, QuorumId(1, 1))


def test_a_tensor_that_cannot_be_reduced_is_the_callers_error_and_the_group_lives_on(
    store: str,
) -> None:
    with members(2) as group:
        configure(group, 1, store)
        for result in outcomes(group, "allreduce_unreducible"):
            assert result.error == "RuntimeError"
        assert not any(o.error for o in outcomes(group, "allreduce", [1.0]))


def test_a_slower_peer_gets_its_result_after_the_faster_one_moved_on(store: str) -> None:
    with members(2) as group:
        fast, slow = group
        configure(group, 1, store)
        fast.do("issue", [1.0])
        slow.do("issue", [1.0])
        assert fast.do("wait") == [2.0]
        configure(group, 2, store)
        assert slow.do("wait") == [2.0]
        for member in group:
            member.do("release_previous")
        assert not any(o.error for o in outcomes(group, "allreduce", [1.0]))


@pytest.mark.timed
def test_fifty_reconfigurations_leave_no_descriptor_and_no_thread(store: str) -> None:
    with members(2) as group:
        configure(group, 1, store)
        configure(group, 2, store)
        for member in group:
            member.do("release_previous")
        before = [m.do("census") for m in group]
        for seq in range(3, 53):
            outcomes(group, "issue", [1.0])
            if seq % 3 == 0:
                abort(group, seq - 1)  # the operations under way are abandoned, never waited for
                for member in group:
                    member.do("forget")
            else:
                assert not any(o.error for o in outcomes(group, "wait"))
            configure(group, seq, store)
            for member in group:
                member.do("release_previous")
        wait_until(
            lambda: is_within(before, [m.do("census") for m in group]),
            what="descriptors and threads as before",
        )
        for member in group:
            member.do("close")


def is_within(before: list[tuple[int, int]], now: list[tuple[int, int]]) -> bool:
    """No member has more than before; then, a thread that had just ended may have been counted still."""
    return all(
        have <= had
        for then, have_now in zip(before, now, strict=True)
        for had, have in zip(then, have_now, strict=True)
    )


@pytest.mark.timed
def test_an_aborted_operation_never_writes_to_its_tensor_again(store: str) -> None:
    with members(3) as group:
        configure(group, 1, store)
        group[2].signal(signal.SIGSTOP)
        for member in group[:2]:
            member.do("issue", [1.0] * 300_000)
        abort(group[:2], 1)
        configure(group[:2], 2, store)
        for member in group[:2]:
            member.do("overwrite", 5.0)
        group[2].signal(signal.SIGCONT)
        group[2].do("abort", 1)
        assert not any(o.error for o in outcomes(group[:2], "allreduce", [1.0] * 300_000))
        for member in group[:2]:
            assert member.do("unchanged", 5.0)


@pytest.mark.timed
def test_other_sockets_of_the_process_survive_an_abort(store: str) -> None:
    stop = threading.Event()
    kept: list[tuple[socket.socket, socket.socket]] = []
    with socket.create_server(("127.0.0.1", 0), backlog=64) as server:

        def connect_all_the_time() -> None:
            while not stop.is_set():
                near = socket.create_connection(server.getsockname())
                far, _ = server.accept()
                kept.append((near, far))
                if len(kept) > 400:
                    for old in kept.pop(0):
                        old.close()

        other = threading.Thread(target=connect_all_the_time)
        with members(1) as peers, GlooProcessGroup() as group:
            other.start()
            try:
                for seq in range(1, 6):
                    number = peers[0].begin("configure", seq, 1, 2, store)
                    group.configure(
                        Membership(quorum_id=QuorumId(1, seq), rank=0, size=2, store=store)
                    )
                    assert not peers[0].outcome(number).error
                    group.abort(QuorumId(1, seq))
                    peers[0].do("abort", seq)
            finally:
                stop.set()
                other.join(DEADLINE_S)
        assert len(kept) > 10
        for near, far in kept:
            near.settimeout(5.0)
            far.sendall(b"x")
            assert near.recv(1) == b"x"
            near.close()
            far.close()
        with socket.create_connection(server.getsockname()):  # the listener, too
            server.accept()[0].close()


def test_a_default_socket_timeout_of_the_users_changes_nothing(store: str) -> None:
    socket.setdefaulttimeout(0.05)
    try:
        with members(1) as peers, GlooProcessGroup() as group:
            number = peers[0].begin("configure", 1, 1, 2, store)
            group.configure(Membership(quorum_id=QuorumId(1, 1), rank=0, size=2, store=store))
            assert not peers[0].outcome(number).error
    finally:
        socket.setdefaulttimeout(None)


def test_a_signal_handler_runs_while_an_allreduce_waits(store: str) -> None:
    class Interrupt(Exception):
        pass

    def interrupt(*_: object) -> None:
        raise Interrupt

    previous = signal.signal(signal.SIGALRM, interrupt)
    try:
        with members(1) as peers, GlooProcessGroup() as group:
            number = peers[0].begin("configure", 1, 1, 2, store)
            group.configure(Membership(quorum_id=QuorumId(1, 1), rank=0, size=2, store=store))
            peers[0].outcome(number)
            tensor = torch.ones(1, dtype=torch.float64)
            work = group.allreduce(tensor)

            def wait_interrupted() -> None:
                signal.setitimer(signal.ITIMER_REAL, 0.05)
                work.wait()

            with pytest.raises(Interrupt):
                wait_interrupted()
            peers[0].do("allreduce", [1.0])
            work.wait()
            assert tensor.tolist() == [2.0]
    finally:
        signal.signal(signal.SIGALRM, previous)


@pytest.mark.timed
def test_a_child_that_outlives_its_killed_parent_does_not_delay_the_peers(store: str) -> None:
    with members(2) as group:
        configure(group, 1, store)
        child = group[0].do("fork")
        try:
            number = group[1].begin("allreduce", [1.0])
            group[1].do("ping")
            killed_at = time.monotonic()
            group[0].kill()
            result = group[1].outcome(number)
            assert (result.error, result.peer) == ("PeerLost", 0), result
            assert result.ended_at - killed_at < ABORT_BOUND_S
            assert is_alive(child)
        finally:
            member_children_end(child)


@pytest.mark.timed
def test_a_child_that_outlives_the_stores_host_does_not_keep_the_store_open() -> None:
    with members(2) as group:
        host, other = group
        address = host.do("host")
        number = other.begin("configure", 1, 1, 3, address)  # waits for members that never come
        other.do("ping")
        child = host.do("fork")
        try:
            killed_at = time.monotonic()
            host.kill()
            result = other.outcome(number)
            assert result.error == "PeerLost"
            assert result.ended_at - killed_at < ABORT_BOUND_S
        finally:
            member_children_end(child)


def member_children_end(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not is_alive(pid), what=f"child {pid} ends")


def test_a_data_loader_with_workers_is_at_ease_beside_a_live_group(store: str) -> None:
    with members(2) as group:
        configure(group, 1, store)
        for result in outcomes(group, "load_data"):
            assert result.value == [1.0, 5.0, 9.0, 13.0]
        assert [o.value for o in outcomes(group, "allreduce", [1.0])] == [[2.0]] * 2


def test_a_forked_child_may_drop_the_group_it_inherited(store: str) -> None:
    with members(2) as group:
        configure(group, 1, store)
        assert group[0].do("fork_and_finalize") == 7
        assert [o.value for o in outcomes(group, "allreduce", [1.0])] == [[2.0]] * 2
