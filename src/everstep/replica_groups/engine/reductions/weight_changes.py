"""Averages a slice of DiLoCo's weight changes over the groups, exactly or in 8 bits.

These are Reductions of reduction_log.py. Unlike a bucket of gradients they hand nothing to the
script. They keep the average, and DiLoCo reads it once the step has committed.

An allreduce cannot sum numbers of 8 bits. So that average has two halves, which are two reductions
of one unit:

1. Each member sends the m-th part of its blocks to member m.
2. Member m averages those in float32, encodes the average, and sends it to all.

However many members there are, each sends and receives less than twice its blocks, as in an
allreduce, and a number is rounded twice. All decode the same bytes.
"""

import dataclasses
import math
from abc import ABC, abstractmethod
from collections.abc import Callable

import torch
from torch import Tensor

from everstep.core.types import Quorum
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions import eight_bits
from everstep.replica_groups.engine.reductions.buckets import GradientWatch
from everstep.replica_groups.engine.reductions.eight_bits import BLOCK_BYTES, BLOCK_NUMBERS
from everstep.replica_groups.engine.reductions.header import StepHeader

# This many numbers are converted at a time. It bounds the scratch memory, whatever the model's
# size.
PIECE_NUMBERS = 1 << 20
_PIECE_BLOCKS = PIECE_NUMBERS // BLOCK_NUMBERS


@dataclasses.dataclass(frozen=True, kw_only=True)
class Changes:
    """The numbers that this rank contributes to one reduction."""

    count: int
    dtype: torch.dtype
    device: torch.device
    # `read(start, out)` computes the numbers from position `start` on into the flat tensor `out`.
    read: Callable[[int, Tensor], None]
    # The members compare this label. It is None if an earlier reduction's label covers this one.
    what: str | None

    def computed(self, start: int, count: int, dtype: torch.dtype) -> Tensor:
        numbers = torch.empty(count, dtype=dtype, device=self.device)
        self.read(start, numbers)
        return numbers


class ChangeReduction(ABC):
    """An average of weight changes. The step treats it like the gradients of a backward pass.

    The engine calls `issue` to start the collective, again after a failure, and `hand_over` once
    the result is final. The step's `header` is a small table that gives each member's weight in the
    average. A *weightless* member has the weight 0, and sends zeros. `watch` checks what is sent
    and received for NaN, so that the job can tell which group a NaN came from.
    """

    def __init__(self, changes: Changes, watch: GradientWatch) -> None:
        self._changes = changes
        self._watch = watch
        self.header: StepHeader | None = None
        self._result = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._is_final = False

    def carry(self, header: StepHeader) -> bool:
        """Note the step's header, and return False: it has to travel by itself."""
        self.header = header
        return False

    @property
    def has_average(self) -> bool:
        """Whether the average is final, and some member's changes have counted in it."""
        if not self._is_final or self.header is None:
            return False
        return any(each.weight for each in self.header.contributions.values())

    @property
    def _is_weightless(self) -> bool:
        return self.header is not None and self.header.is_weightless

    def average(self, start: int, end: int) -> Tensor:
        """Return this range of the average over the members whose changes have counted."""
        assert self.header is not None
        # The reduction has divided by the number of members. `scale` corrects that to the sum of
        # their weights: it is 3/2 for the weights 1, 1 and 0.
        scale = self.header.contributions.scale
        numbers = self._numbers(start, end)
        return numbers if scale == 1.0 else numbers * scale

    @abstractmethod
    def _numbers(self, start: int, end: int) -> Tensor:
        """Return this range of the average over all members."""

    @abstractmethod
    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work: ...

    @abstractmethod
    def hand_over(self) -> None: ...

    def result(self) -> Tensor:
        return self._result

    def buffer_to_overwrite(self) -> Tensor:
        self._result = torch.empty_like(self._result)
        return self._result

    def release(self) -> None:  # noqa: B027
        """Keep the result, which is read after the step."""


class ExactChanges(ChangeReduction):
    """Averages the changes in the weights' own dtype."""

    def __init__(self, changes: Changes, watch: GradientWatch, *, trains_on: bool) -> None:
        """With `trains_on` the weights change during the reduction, so a retry needs a copy."""
        super().__init__(changes, watch)
        self._saved = changes.computed(0, changes.count, changes.dtype) if trains_on else None

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        changes = self._changes
        # This is a new tensor each time, since an interrupted operation may write to the old one.
        self._result = torch.zeros(changes.count, dtype=changes.dtype, device=changes.device)
        if not self._is_weightless:
            if self._saved is None:
                changes.read(0, self._result)
            else:
                self._result.copy_(self._saved)
            self._result.mul_(1.0 / len(quorum.members))
        self._watch.note_sent(self._result)
        return group.allreduce(self._result, ReduceOp.SUM, changes.what)

    def hand_over(self) -> None:
        self._watch.note_average(self._result)
        self._saved = None
        self._is_final = True

    def _numbers(self, start: int, end: int) -> Tensor:
        return self._result[start:end]


class EightBitChanges(ChangeReduction):
    """The first half of an average in 8 bits. A `SecondHalf` must follow in the same unit.

    The changes must fill whole blocks.
    """

    def __init__(self, changes: Changes, watch: GradientWatch) -> None:
        super().__init__(changes, watch)
        self._block_count = changes.count // BLOCK_NUMBERS
        self._own = torch.empty(
            self._block_count, BLOCK_BYTES, dtype=torch.int8, device=changes.device
        )
        for index, blocks in enumerate(torch.split(self._own, _PIECE_BLOCKS)):
            count = len(blocks) * BLOCK_NUMBERS
            eight_bits.encode(changes.computed(index * PIECE_NUMBERS, count, torch.float32), blocks)
        # The operation of the first half, and the tensor into which it receives.
        self._first_half: tuple[Work, Tensor] | None = None

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        members = len(quorum.members)
        # Blocks of zeros fill the members' parts up to one length.
        padded_count = math.ceil(self._block_count / members) * members
        padded = self._own.new_zeros(padded_count, BLOCK_BYTES)
        if not self._is_weightless:
            padded[: self._block_count].copy_(self._own[: self._block_count])
        self._own = padded
        self._watch.note_sent(_largest_scale(padded))
        sent = padded.view(members, -1, BLOCK_BYTES)
        received = torch.empty_like(sent)
        work = group.all_to_all(received, sent, self._changes.what)
        self._first_half = work, received
        return work

    def issue_second_half(self, group: ReconfigurableProcessGroup) -> Work:
        """Wait for the first half, and begin to send the average of this member's part to all."""
        assert self._first_half is not None
        work, parts = self._first_half
        work.wait()
        members = len(parts)
        for piece in torch.split(parts, max(1, _PIECE_BLOCKS // members), dim=1):
            average = torch.empty_like(piece[0])
            eight_bits.encode(eight_bits.decode(piece).mean(dim=0), average)
            piece.copy_(average)
        averages = torch.empty_like(parts)
        self._result = averages.view(-1, BLOCK_BYTES)[: self._block_count]
        return group.all_to_all(averages, parts, None)

    def hand_over(self) -> None:
        self._watch.note_average(_largest_scale(self._result))
        self._own = self._own.new_empty(0)
        self._first_half = None
        self._is_final = True

    def _numbers(self, start: int, end: int) -> Tensor:
        blocks = self._result[start // BLOCK_NUMBERS : end // BLOCK_NUMBERS]
        return eight_bits.decode(blocks).view(-1)


class SecondHalf:
    """The reduction that issues the second half of an `EightBitChanges`, which keeps the result."""

    def __init__(self, first_half: EightBitChanges) -> None:
        self._first_half = first_half

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:  # noqa: ARG002
        return self._first_half.issue_second_half(group)

    def result(self) -> Tensor:
        return torch.zeros(1, device="cpu")

    def buffer_to_overwrite(self) -> Tensor:
        return self.result()

    def hand_over(self) -> None:
        pass

    def release(self) -> None:
        pass


def _largest_scale(blocks: Tensor) -> Tensor:
    """Return a tensor of one number, which is finite only if all encoded numbers are."""
    return eight_bits.scales_of(blocks).amax(dim=0)
