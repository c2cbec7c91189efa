"""Lets `es.DistributedDataParallel` skip (*spare*) a buffer broadcast that would change nothing.

A broadcast before a forward pass makes the host wait until its GPU is idle. But the end of the last
step has brought every rank the first group's small buffers, and the other buffers seldom change. So
the hosts only tell each other whether any script has written to a buffer since, by torch's count of
writes. That needs nothing from a GPU.

The count misses writes through `.data`. So the hosts also compare a checksum of the buffers, which
their GPUs have computed in the previous step.
"""

import logging

import torch

from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.divergence.comparison import are_equal, extremes
from everstep.replica_groups.engine.divergence.weight_digest import PendingInteger, sum_of
from everstep.replica_groups.engine.ranks.copies import Copies
from everstep.replica_groups.engine.reductions.module_buffers import ModuleBuffers
from everstep.replica_groups.engine.reductions.reduction_log import TensorReduction
from everstep.replica_groups.gradients.frozen_buffers import version_of

_CHECKSUM_MASK = (1 << 62) - 1
_UNSEEN_WRITE = (
    "the ranks ran one forward pass with different buffers, since the script wrote to one through "
    "`.data`. From now on each pass begins with a broadcast, which makes the GPUs wait. Write to "
    "the buffer itself instead, within torch.no_grad()"
)

log = logging.getLogger("everstep")


class KnownBuffers:
    """Tracks whether all ranks already hold the first group's buffers.

    If the buffers are on GPUs, all ranks call `agree` before a step's first broadcast.
    """

    def __init__(self, engine: EngineApi, buffers: ModuleBuffers, sent: ModuleBuffers) -> None:
        """`sent` are those of the `buffers` that the end of each step sends."""
        self._engine = engine
        self._buffers = buffers
        self._unsent = buffers.without(set(sent.places)).places
        # The versions of the unsent buffers at the last broadcast, or None if that is outdated.
        self._versions: list[tuple[int, int]] | None = None
        # The checksum from the previous call, and whether that call has spared a broadcast.
        self._checksum: PendingInteger | None = None
        self._has_spared = False
        self._has_missed_a_write = False

    def note_broadcast(self) -> None:
        # The buffers of a group that is catching up are replaced piece by piece.
        if not self._engine.is_catching_up:
            self._versions = list(map(version_of, self._unsent))

    def forget(self) -> None:
        """Ask for a broadcast, since the buffers were loaded or rolled back."""
        self._versions = None
        self._checksum = None

    def agree(self, copies: Copies | None, *, has_sent_values: bool) -> bool:
        """Return whether no rank needs a broadcast.

        `has_sent_values` says that the sent buffers hold what the end of the last step has brought.
        `copies` reduces among this group's ranks, if several of them hold a copy of the module.
        """
        is_known = has_sent_values and self._versions == list(map(version_of, self._unsent))
        earlier = None if self._checksum is None else self._checksum.read() & _CHECKSUM_MASK
        self._checksum = self._start_checksum() if is_known else None
        may_spare = is_known and earlier is not None and not self._has_missed_a_write
        all_may_spare, *checksums = self._least([int(may_spare), *extremes(earlier)], copies)
        # The checksums are one step old. If they differ, the previous call was wrong to skip.
        if self._has_spared and not are_equal(*checksums):
            self._has_missed_a_write = True
            if self._engine.is_first_rank_present():
                log.warning(_UNSEEN_WRITE)
        self._has_spared = bool(all_may_spare) and are_equal(*checksums)
        return self._has_spared

    def _start_checksum(self) -> PendingInteger:
        return PendingInteger(sum_of([self._buffers.snapshot().view(torch.uint8)]))

    def _least(self, numbers: list[int], copies: Copies | None) -> list[int]:
        """Return the minimum of each number over the ranks of all groups."""
        least = torch.tensor(numbers, device="cpu")
        if copies is not None:
            least = copies.reduce(least, ReduceOp.MIN)
        if not self._engine.is_alone:
            self._engine.reduce_optional(TensorReduction(least, ReduceOp.MIN, is_average=False))
        return least.tolist()
