"""A view of the quorum's process group that hides the joiners which still copy the state.

Such a joiner is a *partial* member, and the other members are *whole*. A partial member takes part
in every operation and gets every result, but contributes nothing: its input is replaced by the
neutral element, such as 0 for a sum. So the reductions of a step need not know about partial
members. This view's size and ranks count only the whole members. A partial member needs a valid
rank too, and borrows that of the last whole member.
"""

import dataclasses
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from everstep.collectives.process_group import Membership, ReduceOp, Work
from everstep.collectives.votes import ProcessGroupWithVotes

# The neutral element of a MIN over int64.
_INT64_MAX = (1 << 63) - 1


class WholeMembers(ProcessGroupWithVotes):
    """A view of a configured process group. If one member uses this view, all members must."""

    def __init__(self, full_group: ProcessGroupWithVotes, partial: Collection[int]) -> None:
        """`partial` holds the ranks that the partial members have in `full_group`."""
        super().__init__(full_group)
        self._full_group = full_group
        self._whole_ranks = [rank for rank in range(full_group.size) if rank not in partial]
        self._is_partial = full_group.rank in partial
        assert full_group.membership is not None
        size = len(self._whole_ranks)
        rank = size - 1 if self._is_partial else self._whole_ranks.index(full_group.rank)
        self._membership = dataclasses.replace(full_group.membership, rank=rank, size=size)

    @property
    def membership(self) -> Membership:
        return self._membership

    def allreduce(
        self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "a reduction"
    ) -> Work:
        if self._is_partial:
            tensor.fill_(_neutral(op, tensor.dtype))
        return self._full_group.allreduce(tensor, op, what)

    def least(
        self, what: str, numbers: Sequence[int], *, is_patient: bool = False
    ) -> Sequence[int]:
        contribution = [_INT64_MAX] * len(numbers) if self._is_partial else numbers
        return self._full_group.least(what, contribution, is_patient=is_patient)

    def allgather(self, tensor: Tensor) -> Tensor:
        return self._full_group.allgather(tensor)[self._whole_ranks]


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
