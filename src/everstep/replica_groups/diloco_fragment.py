"""Averages one fragment (a part of the model) over the replica groups, for `es.DiLoCo.step()`.

A group's *changes* are the *agreed* weights, which the last average produced, minus its own
weights. The changes of one dtype and device are thought of as one *row* of numbers, which never
exists in memory as a whole. It is cut into *segments*, and each segment is one reduction
(engine/reductions/weight_changes.py).

If the group's ranks hold copies, they all have the same changes. So each rank averages only its
*slice* of a segment with the other groups, and the ranks gather the slices after the commit.
"""

import bisect
import collections
import itertools
import math
import zlib
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.member.group_peers import GroupPeers
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.eight_bits import BLOCK_NUMBERS
from everstep.replica_groups.engine.reductions.weight_changes import (
    PIECE_NUMBERS,
    ChangeReduction,
    Changes,
    EightBitChanges,
    ExactChanges,
    SecondHalf,
)

# A slice travels in about this many bytes at most. That ends within a collective's timeout on a
# slow link. And among 1,000 groups, the padding of an average in 8 bits is less than 1 % of it.
SLICE_BYTES = 32 << 20
# These outer optimizers are known to keep no reference to a gradient after their step.
_FORGET_GRADIENTS = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)


class Weight(NamedTuple):
    """One of the group's own parameters, and its agreed value."""

    local: torch.nn.Parameter
    agreed: torch.nn.Parameter

    def flat(self, tensor: Tensor) -> Tensor:
        """Return this rank's real numbers of `tensor`, in the order of the agreed weight's memory.

        The result is a view if `tensor` has the agreed weight's strides.
        """
        strides = local_part(self.agreed.detach()).stride()
        order = sorted(range(len(strides)), key=lambda dimension: -strides[dimension])
        ordered = local_part(tensor.detach()).permute(order)
        return (torch.view_as_real(ordered) if ordered.is_complex() else ordered).reshape(-1)

    @property
    def has_one_layout(self) -> bool:
        """Whether the local and the agreed weight have the same dtype and strides."""
        local, agreed = (local_part(each.detach()) for each in self)
        return local.dtype == agreed.dtype and local.stride() == agreed.stride()


class _Row:
    """Weights of one dtype and device, end to end. Each begins at a multiple of `alignment`."""

    def __init__(self, weights: list[Weight], alignment: int) -> None:
        self._weights = weights
        flat = [weight.flat(weight.agreed) for weight in weights]
        self.dtype = flat[0].dtype
        self.device = flat[0].device
        self._sizes = [len(each) for each in flat]
        aligned = (_round_up(size, alignment) for size in self._sizes)
        *self._starts, end = itertools.accumulate(aligned, initial=0)
        # A rank whose shards are all empty takes part in the step like any other.
        self.length = max(end, alignment)

    def read_changes(self, start: int, out: Tensor) -> None:
        out.zero_()
        for weight, part, numbers in self._overlaps(start, out):
            torch.sub(
                weight.flat(weight.agreed)[part], weight.flat(weight.local)[part], out=numbers
            )

    def write_gradients(self, start: int, averages: Tensor) -> None:
        """Copy the averages into the `.grad` of the agreed weights, which is made if need be."""
        for weight, part, numbers in self._overlaps(start, averages):
            if weight.agreed.grad is None:
                weight.agreed.grad = torch.empty_like(weight.agreed)
            weight.flat(weight.agreed.grad)[part].copy_(numbers)

    def _overlaps(self, start: int, numbers: Tensor) -> Iterator[tuple[Weight, slice, Tensor]]:
        """For `numbers` placed at `start`, yield (weight, slice of it, view of `numbers`)."""
        end = start + len(numbers)
        first = bisect.bisect_right(self._starts, start) - 1
        for index in range(first, bisect.bisect_left(self._starts, end)):
            offset = self._starts[index]
            low = max(start, offset)
            high = min(end, offset + self._sizes[index])
            if low < high:
                part = slice(low - offset, high - offset)
                yield self._weights[index], part, numbers[low - start : high - start]


class _Segment(NamedTuple):
    """A range of a row from `start` on, with one slice of `slice_length` numbers per rank."""

    row: _Row
    start: int
    slice_length: int

    def start_of(self, rank: int) -> int:
        return self.start + rank * self.slice_length

    def changes_of(self, rank: int, what: str | None) -> Changes:
        """Return the changes in a rank's slice. `what` labels a fragment's first reduction."""
        return Changes(
            count=self.slice_length,
            dtype=self.row.dtype,
            device=self.row.device,
            read=lambda start, out: self.row.read_changes(self.start_of(rank) + start, out),
            what=what,
        )


class Fragment:
    """Weights that are averaged together. All ranks of a group make the same calls."""

    def __init__(self, weights: list[Weight], *, should_quantize: bool) -> None:
        self._weights = weights
        self._should_quantize = should_quantize
        # No two weights share a block's scale, since their changes may differ much in size.
        self._alignment = BLOCK_NUMBERS if should_quantize else 1
        by_kind = collections.defaultdict(list)
        for weight in weights:
            by_kind[weight.agreed.dtype, weight.agreed.device].append(weight)
        self._rows = [_Row(each, self._alignment) for each in by_kind.values()]
        sizes = [(weight.agreed.numel(), weight.agreed.dtype) for weight in weights]
        kind = "weight changes in 8 bits" if should_quantize else "weight changes"
        self._label = f"{kind} {zlib.crc32(repr(sizes).encode()):08x}"
        # These two belong to the average that is under way.
        self._group_peers: GroupPeers | None = None
        self._sent: collections.deque[tuple[_Segment, ChangeReduction]] = collections.deque()

    def send(self, engine: EngineApi, group_peers: GroupPeers | None, *, trains_on: bool) -> None:
        """Begin to average the changes. `group_peers` are the ranks that hold copies, if any.

        `trains_on` says that the group's own weights move before the average is decided.
        """
        self.discard()
        self._group_peers = group_peers
        rank, ranks = (0, 1) if group_peers is None else (group_peers.rank, group_peers.size)
        probes = engine.probes
        for segment in self._segments(ranks):
            changes = segment.changes_of(rank, None if self._sent else f"{self._label}/{ranks}")
            reduction: ChangeReduction
            if self._should_quantize:
                reduction = EightBitChanges(changes, probes)
                engine.reduce(reduction)
                engine.defer(SecondHalf(reduction))
            else:
                reduction = ExactChanges(changes, probes, trains_on=trains_on)
                engine.reduce(reduction)
            self._sent.append((segment, reduction))

    def apply(self, outer_optimizer: torch.optim.Optimizer, alpha: float) -> None:
        """Step the agreed weights with the committed average, and update the group's own."""
        try:
            if self._sent and self._sent[0][1].has_average:
                if alpha == 0.0 and type(outer_optimizer) in _FORGET_GRADIENTS:
                    self._use_local_weights_as_gradients()
                self._fill_gradients()
            # This moves only this fragment's agreed weights, since the others have no gradient.
            outer_optimizer.step()
        finally:
            # Even after an error, the script must not find gradients in place of its weights.
            with torch.no_grad():
                for local, agreed in self._weights:
                    agreed.grad = None
                    if alpha == 0.0:
                        local.copy_(agreed)
                    else:
                        local.mul_(alpha).add_(agreed * (1.0 - alpha))

    def discard(self) -> None:
        """Free what is left of the latest average."""
        self._sent.clear()

    def _segments(self, ranks: int) -> Iterator[_Segment]:
        for row in self._rows:
            longest = SLICE_BYTES if self._should_quantize else SLICE_BYTES // row.dtype.itemsize
            for start in range(0, row.length, longest * ranks):
                rest = _round_up(row.length - start, self._alignment * ranks)
                yield _Segment(row, start, min(longest, rest // ranks))

    def _use_local_weights_as_gradients(self) -> None:
        """Save a model's worth of memory. The local weights are about to be replaced anyway."""
        addresses = [local_part(weight.local.detach()).data_ptr() for weight in self._weights]
        users = collections.Counter(addresses)
        for weight, address in zip(self._weights, addresses, strict=True):
            if weight.has_one_layout and users[address] == 1:
                weight.agreed.grad = weight.local.detach()

    def _fill_gradients(self) -> None:
        """Make the average the gradient of the agreed weights, and free each slice after that."""
        while self._sent:
            self._gather(*self._sent.popleft())
        for _, agreed in self._weights:
            if agreed.grad is None:
                # This rank's shard is empty. Its optimizer still needs the same state keys.
                agreed.grad = torch.zeros_like(agreed)

    def _gather(self, segment: _Segment, reduction: ChangeReduction) -> None:
        group_peers = self._group_peers
        row = segment.row
        for start in range(0, segment.slice_length, PIECE_NUMBERS):
            own_piece = reduction.average(start, min(start + PIECE_NUMBERS, segment.slice_length))
            if group_peers is None:
                row.write_gradients(segment.start + start, own_piece)
                continue
            pieces = own_piece.new_empty(group_peers.size, len(own_piece))
            pieces[group_peers.rank].copy_(own_piece)
            with group_peers.collectives(is_on_gpu=pieces.is_cuda) as group:
                work = group.all_gather(pieces)
            group_peers.wait(work)
            for rank in range(group_peers.size):
                row.write_gradients(segment.start_of(rank) + start, pieces[rank])


def _round_up(count: int, multiple: int) -> int:
    return math.ceil(count / multiple) * multiple
