"""A view of the quorum's process group that hides the joiners which still copy the state.

A learner takes part in every operation and gets every result, but contributes nothing: its input is
replaced by the neutral element, such as 0 for a sum. So the reductions of a step need not know
about learners. This view's size and ranks count only the full members. A learner needs a valid rank
too, and borrows that of the last full member.
"""

import dataclasses
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp, Work
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes

# The neutral element of a MIN over int64.
_INT64_MAX = (1 << 63) - 1


class FullMembers(ProcessGroupWithVotes):
    """A view of a configured process group. If one member uses this view, all members must."""

    def __init__(self, quorum_group: ProcessGroupWithVotes, learners: Collection[int]) -> None:
        """`learners` holds the ranks that the learners have in `quorum_group`."""
        super().__init__(quorum_group)
        self._quorum_group = quorum_group
        self._full_ranks = [rank for rank in range(quorum_group.size) if rank not in learners]
        self._is_learner = quorum_group.rank in learners
        assert quorum_group.membership is not None
        size = len(self._full_ranks)
        rank = size - 1 if self._is_learner else self._full_ranks.index(quorum_group.rank)
        self._membership = dataclasses.replace(quorum_group.membership, rank=rank, size=size)

    @property
    def membership(self) -> Membership:
        return self._membership

    def allreduce(
        self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "a reduction"
    ) -> Work:
        if self._is_learner:
            tensor.fill_(_neutral(op, tensor.dtype))
        return self._quorum_group.allreduce(tensor, op, what)

    def least(
        self, what: str, numbers: Sequence[int], *, is_patient: bool = False
    ) -> Sequence[int]:
        contribution = [_INT64_MAX] * len(numbers) if self._is_learner else numbers
        return self._quorum_group.least(what, contribution, is_patient=is_patient)

    def allgather(self, tensor: Tensor) -> Tensor:
        return self._quorum_group.allgather(tensor)[self._full_ranks]


def _neutral(op: ReduceOp, dtype: torch.dtype) -> float:
    if op is ReduceOp.SUM:
        return 0
    if dtype is torch.bool:
        # True is neutral for a MIN, and False for a MAX.
        return op is ReduceOp.MIN
    if dtype.is_floating_point:
        return torch.inf if op is ReduceOp.MIN else -torch.inf
    limits = torch.iinfo(dtype)
    return limits.max if op is ReduceOp.MIN else limits.min
