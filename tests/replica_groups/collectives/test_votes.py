"""Members, each a thread here, enter a quorum's group with something to tell."""

import os
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from everstep.core.types import QuorumId
from everstep.errors import OperationsDiffer
from everstep.replica_groups.collectives.gloo import GlooProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp, Work
from everstep.replica_groups.collectives.store import HostedStore
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from tests.replica_groups.engine.divergence.together import together

HOST = "127.0.0.1"
DEADLINE_S = 20.0


@pytest.mark.parametrize(("size", "length"), [(3, 1), (7, 1), (3, 3_000_000)])
def test_each_member_gets_what_all_have_brought_by_rank_and_can_vote_then(
    size: int, length: int
) -> None:
    payloads = [os.urandom(length * (rank + 1)) for rank in range(size)]
    have_ended = threading.Barrier(size)  # nobody leaves the group while another still votes

    def enter_and_vote(rank: int) -> tuple[list[bytes], Sequence[int]]:
        place = Membership(
            quorum_id=QuorumId(1, 1),
            rank=rank,
            size=size,
            store=store.address,
            timeout_s=DEADLINE_S,
        )
        group = ProcessGroupWithVotes(GlooProcessGroup(bind_host=HOST))
        with group:
            try:
                return group.configure(place, payloads[rank]), group.least(
                    "a vote", [5 + rank, -rank]
                )
            finally:
                have_ended.wait(DEADLINE_S)

    with HostedStore() as store, ThreadPoolExecutor(size) as threads:
        answers = list(threads.map(enter_and_vote, range(size)))
    assert answers == [(payloads, [5, 1 - size])] * size


@pytest.mark.parametrize("size", [1, 3, 5])
def test_an_all_to_all_gives_each_member_its_row_of_every_member(size: int) -> None:
    rows = torch.arange(size * size * 5, dtype=torch.int8).view(size, size, 5)

    def exchange(group: ProcessGroupWithVotes) -> torch.Tensor:
        received = torch.empty_like(rows[0])
        group.all_to_all(received, rows[group.rank], "rows").wait()
        return received

    assert torch.equal(torch.stack(together(size, exchange)), rows.transpose(0, 1))


@pytest.mark.soak
def test_freeing_lazy_groups_while_their_connections_end_does_not_end_the_process() -> None:
    def exchange(group: ProcessGroupWithVotes) -> None:
        group.all_to_all(torch.empty(5, 5), torch.zeros(5, 5), "rows").wait()

    for _ in range(100):
        together(5, exchange)


def test_a_group_of_one_gets_its_own() -> None:
    group = ProcessGroupWithVotes(GlooProcessGroup(bind_host=HOST))
    with group:
        assert group.configure(Membership(quorum_id=QuorumId(1, 1), rank=0, size=1), b"4") == [b"4"]


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("numbers", [3, 5000])  # few travel with the comparison, many over Gloo
def test_a_reduction_has_the_same_result_on_every_member(size: int, numbers: int) -> None:
    def reduce(group: ProcessGroupWithVotes) -> list[torch.Tensor]:
        tensors = []
        for op in ReduceOp:
            tensors.append(torch.full((numbers,), 0.1 + group.rank))
            group.allreduce(tensors[-1], op).wait()
        return tensors

    for total, least, most in together(size, reduce):
        torch.testing.assert_close(total, torch.full((numbers,), 0.1 * size + sum(range(size))))
        torch.testing.assert_close(least, torch.full((numbers,), 0.1))
        torch.testing.assert_close(most, torch.full((numbers,), size - 0.9))


def test_members_about_to_do_different_things_all_hear_of_it_and_can_continue() -> None:
    def differ(group: ProcessGroupWithVotes) -> float:
        tensor = torch.ones(2 if group.rank == 1 else 3)
        with pytest.raises(OperationsDiffer):
            group.allreduce(tensor)
        group.allreduce(tensor[:1])
        return tensor[0].item()

    assert together(3, differ) == [3.0] * 3


def test_a_large_reduction_that_came_before_does_not_wait_for_the_others_and_one_that_differs_is_told_to_all() -> (
    None
):
    everyone_has_begun = threading.Barrier(3)

    def differ(group: ProcessGroupWithVotes) -> list[list[float]]:
        tensors = [torch.ones(5000) for _ in range(3)]
        for tensor in tensors:
            group.allreduce(tensor).wait()
        if group.rank == 1:
            everyone_has_begun.wait(DEADLINE_S)
            with pytest.raises(OperationsDiffer, match="of 6000 numbers"):
                group.allreduce(torch.ones(6000))
        else:
            work = group.allreduce(tensors[0])
            everyone_has_begun.wait(DEADLINE_S)
            with pytest.raises(OperationsDiffer, match="of 5000 numbers"):
                work.wait()
            assert not work.is_completed(), "its tensor is Gloo's"
        return group.allgather(torch.full((4000,), float(group.rank)))[:, ::3999].tolist()

    assert together(3, differ) == [[[0.0, 0.0], [1.0, 1.0], [2.0, 2.0]]] * 3


def test_a_member_that_votes_while_the_others_wait_for_reductions_that_came_before_is_told_to_all_five() -> (
    None
):
    def differ(group: ProcessGroupWithVotes) -> list[float]:
        def begin() -> list[Work]:
            return [group.allreduce(torch.ones(numbers)) for numbers in (5000, 6000)]

        for _ in range(2):
            for work in begin():
                work.wait()
        if group.rank == 3:
            with pytest.raises(OperationsDiffer):
                group.least("a vote", [1])
        else:
            work, _ = begin()
            with pytest.raises(OperationsDiffer):
                work.wait()
        return group.allgather(torch.full((1,), float(group.rank))).flatten().tolist()

    assert together(5, differ) == [[0.0, 1.0, 2.0, 3.0, 4.0]] * 5
