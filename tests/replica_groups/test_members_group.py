"""`manager.process_group`: torch's collectives over the members, whoever of them is left."""

import threading

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore  # type: ignore[attr-defined]
from torch.distributed import _functional_collectives as functional

import everstep as es
from tests.support.kit.groups import DEADLINE_S, Crash, run_groups


def test_who_fails_is_excluded_from_a_reduction_replaced_in_an_all_gather_and_missed_as_the_root_of_a_broadcast() -> (
    None
):
    has_crashed = threading.Event()
    # A member that hears of the crash before its step has begun would begin it as one of two.
    have_begun = threading.Barrier(3, timeout=DEADLINE_S)

    def script(manager: es.Manager, _: int) -> tuple[int, int, object, float, bool]:
        manager.start_step()
        group = manager.process_group
        size, rank = group.size(), group.rank()
        if not has_crashed.is_set():
            have_begun.wait()
            if rank == 1:
                has_crashed.set()
                raise Crash
        rows = [torch.full((2,), 9.0).bfloat16() for _ in range(size)]
        dist.all_gather(rows, torch.tensor([rank + 1.0, -0.0]).bfloat16(), group=group)
        output = torch.zeros(1)
        dist.reduce_scatter(
            output, [torch.tensor([float(column)]) for column in range(size)], group=group
        )
        dist.broadcast(torch.zeros(1), min(1, size - 1), group=group)
        return size, rank, torch.stack(rows).tolist(), output.item(), manager.should_commit()

    found = [each[1:] for each in run_groups(3, script) if each[0] == 3]
    gathered = [[1.0, 0.0], [1.0, 0.0], [3.0, 0.0]]
    assert sorted(found, key=repr) == [(0, gathered, 0.0, False), (2, gathered, 4.0, False)]


def test_a_broadcast_is_the_roots_bits() -> None:
    def script(manager: es.Manager, _: int) -> object:
        manager.start_step()
        tensor = (
            torch.tensor([-0.0, float("nan")])
            if manager.process_group.rank() == 0
            else torch.ones(2)
        )
        dist.broadcast(tensor, 0, group=manager.process_group)
        assert manager.should_commit()
        return tensor.view(torch.int32).tolist()

    first, second = run_groups(2, script)
    assert first == second == torch.tensor([-0.0, float("nan")]).view(torch.int32).tolist()


def test_torchs_collectives_and_functional_ones_take_it() -> None:
    with es.Manager() as manager:
        group = manager.process_group
        tensor, output = torch.arange(4.0), torch.zeros(4)
        dist.all_reduce(tensor, group=group)
        dist.broadcast(tensor, 0, group=group)
        dist.reduce(tensor, 0, group=group)
        dist.all_gather([output], tensor, group=group)
        dist.reduce_scatter(output, [tensor], op=dist.ReduceOp.AVG, group=group)
        dist.barrier(group=group)
        assert torch.equal(output, tensor)
        total = functional.all_reduce(tensor, "sum", group)
        assert torch.equal(functional.wait_tensor(total), tensor)  # type: ignore[no-untyped-call]
        assert manager.should_commit()
        with pytest.raises(es.ConfigError, match="2 tensors for 1 members"):
            dist.all_gather([output, output], tensor, group=group)
        with pytest.raises(es.ConfigError, match="SUM, AVG, MIN or MAX"):
            dist.all_reduce(tensor, op=dist.ReduceOp.PRODUCT, group=group)


def test_get_rank_tells_members_apart_that_are_each_rank_0_of_a_world_of_their_own() -> None:
    """torchmetrics puts its own value back at that place."""

    def rank_and_place(manager: es.Manager, _: int) -> tuple[int, int | None, int]:
        manager.start_step()
        group = manager.process_group
        ranks = dist.get_rank(group), manager.participating_rank(), dist.get_group_rank(group, 1)
        manager.allreduce(torch.ones(1)).wait()
        manager.should_commit()
        return ranks

    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        assert sorted(run_groups(2, rank_and_place)) == [(0, 0, 1), (1, 1, 1)]
    finally:
        dist.destroy_process_group()


def test_get_rank_needs_no_default_group():
    def script(manager, _):
        manager.start_step()
        with pytest.raises(ValueError, match="not been initialized"):
            dist.get_rank()
        rank = dist.get_rank(manager.process_group)
        assert manager.should_commit()
        return rank

    assert run_groups(2, script) == [0, 1]


def test_a_scatter_or_an_all_to_all_that_lacks_a_members_part_aborts_the_step():
    # Group 0 must begin its step while group 1 is still a member.
    have_begun = threading.Barrier(2, timeout=DEADLINE_S)

    def script(manager, group, operation):
        manager.start_step()
        have_begun.wait()
        if group == 1:
            return None
        members = manager.process_group
        if operation == "scatter":
            dist.scatter(torch.zeros(1), None, 1, group=members)
        else:
            dist.all_to_all_single(torch.zeros(2), torch.ones(2), group=members)
        return str(manager.errored()), manager.should_commit()

    for operation in ("scatter", "all to all"):
        (why, is_committed), _ = run_groups(2, script, operation)
        assert "has failed" in why
        assert not is_committed


def test_send_and_recv_are_pointed_to_a_broadcast():
    def script(manager, group):
        manager.start_step()
        members = manager.process_group
        tensor = torch.tensor([7.0 * group])
        with pytest.raises(es.ConfigError, match=r"dist\.broadcast"):
            (dist.send if group else dist.recv)(tensor, 1 - group, group=members)
        dist.broadcast(tensor, 1, group=members)
        assert manager.should_commit()
        return tensor.item()

    assert run_groups(2, script) == [7, 7]
