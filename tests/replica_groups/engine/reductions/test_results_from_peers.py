"""A member that lacks a result which a peer's script has seen gets the peer's bytes, and hands over the same."""

from collections.abc import Callable

import pytest
import torch

from everstep.core.types import Member, MemberId, Quorum, QuorumId
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.engine.reductions.buckets import Bucket, GradientReduction
from everstep.replica_groups.engine.reductions.header import Contribution, StepHeader
from everstep.replica_groups.engine.reductions.module_buffers import (
    Broadcast,
    ModuleBuffers,
    buffers_of,
)
from everstep.replica_groups.engine.reductions.reduction_log import Reduction
from everstep.replica_groups.gradients.bucket_views import BucketViews
from tests.support.local_group import LocalProcessGroup

PAIR = Quorum(QuorumId(1, 1), (Member(MemberId("a", 1)), Member(MemberId("b", 1))))


class RankOf(LocalProcessGroup):
    """Leaves each member's input as it is: the test adds them up."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        self._rank = rank
        self.configure(Membership(quorum_id=PAIR.id, rank=0, size=1))

    @property
    def rank(self) -> int:
        return self._rank

    def allreduce(self, tensor, *arguments):
        self.reduced = tensor
        return super().allreduce(tensor, *arguments)


def one_has_it_and_gives_it_to_the_other(has: Reduction, lacks: Reduction) -> None:
    for rank, reduction in enumerate((has, lacks)):
        reduction.issue(RankOf(rank), PAIR)
    has.result().add_(lacks.result())
    has.hand_over()
    received = lacks.buffer_to_overwrite().view(torch.uint8)
    torch.maximum(received, has.result().view(torch.uint8), out=received)
    lacks.hand_over()


def both_hold_the_sum(reductions: list[GradientReduction]) -> None:
    """No member gets gradients from another: each has confirmed that it holds them."""
    groups = [RankOf(rank) for rank in range(2)]
    for reduction, group in zip(reductions, groups, strict=True):
        reduction.issue(group, PAIR)
    total = groups[0].reduced + groups[1].reduced
    for reduction, group in zip(reductions, groups, strict=True):
        group.reduced.copy_(total)
        reduction.hand_over()


def parameters(
    dtype: torch.dtype, gradients: list[Callable[[torch.Tensor], torch.Tensor] | None]
) -> list[torch.nn.Parameter]:
    made = [torch.nn.Parameter(torch.randn(3, 2).to(dtype)) for _ in gradients]
    for parameter, make in zip(made, gradients, strict=True):
        parameter.grad = None if make is None else make(parameter.detach())
    return made


def dense(like: torch.Tensor) -> torch.Tensor:
    return torch.randn_like(like)


def sparse(like: torch.Tensor) -> torch.Tensor:
    return torch.randn_like(like).to_sparse(1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64])
def test_gradients_of_any_kind_are_the_same_as_views_and_as_copies(dtype: torch.dtype) -> None:
    here = parameters(dtype, [dense, None, dense, None, dense])
    there = parameters(dtype, [dense, dense, None, None, dense])
    has, lacks = (
        GradientReduction(Bucket(here), views=BucketViews([], are_asked_for=True)),
        GradientReduction(Bucket(there)),
    )
    headers = [StepHeader(Contribution(digest=7 + rank)) for rank in range(2)]
    carries = [
        reduction.carry(header) for reduction, header in zip((has, lacks), headers, strict=True)
    ]
    both_hold_the_sum([has, lacks])
    for one, other in zip(here, there, strict=True):
        assert (one.grad is None) == (other.grad is None)
        assert one.grad is None or other.grad is None or torch.equal(one.grad, other.grad)
    assert [parameter.grad is None for parameter in here] == [False, False, False, True, False]
    if all(carries):
        assert [c.digest for c in headers[1].contributions.values()] == [7, 8]


def test_sparse_gradients_stay_sparse_where_nobody_has_a_dense_one() -> None:
    here, there = (
        parameters(torch.float32, [sparse, sparse]),
        parameters(torch.float32, [None, dense]),
    )
    both_hold_the_sum(
        [
            GradientReduction(Bucket(here), views=BucketViews([], are_asked_for=True)),
            GradientReduction(Bucket(there)),
        ]
    )
    for one, other, is_sparse in zip(here, there, (True, False), strict=True):
        assert one.grad is not None
        assert other.grad is not None
        assert one.grad.is_sparse == other.grad.is_sparse == is_sparse
        assert torch.equal(one.grad.to_dense(), other.grad.to_dense())


def test_a_modules_buffers() -> None:
    nets = [torch.nn.BatchNorm1d(4) for _ in range(2)]
    for net in nets:
        net(torch.randn(8, 4))
    first = {name: buffer.clone() for name, buffer in nets[0].named_buffers()}
    has, lacks = (ModuleBuffers(buffers_of(net)) for net in nets)
    one_has_it_and_gives_it_to_the_other(
        Broadcast(has.snapshot(), lambda _: True, has.write),
        Broadcast(lacks.snapshot(), lambda _: False, lacks.write),
    )
    for net in nets:
        assert all(torch.equal(buffer, first[name]) for name, buffer in net.named_buffers())


def test_the_step_header() -> None:
    has, lacks = (StepHeader(Contribution(digest=7 + rank)) for rank in range(2))
    one_has_it_and_gives_it_to_the_other(has, lacks)
    assert has.digest(b"1") == lacks.digest(b"1")
    assert [c.digest for c in lacks.contributions.values()] == [7, 8]
