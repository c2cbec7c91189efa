"""Divides the tensors that ranks of a group have in common, so that only one rank saves each.

Ranks that hold copies of a model need not hold copies of the rest: ZeRO shards the optimizer, and
buffers or the script's own values may differ. So nothing is assumed. Each rank computes a checksum
of each tensor, where that tensor lies, and the ranks exchange those. A rank's *slice* consists of
whole tensors, so the files are read like any others.

A rank may come to a save long after the others, or only when they have moved on. So the ranks wait
only briefly for each other (rank_exchange.py). Those that come in time are *punctual*, and divide
their tensors among themselves. A late rank copies only what no rank before it had. In whatever
order they come, each distinct tensor is copied once.
"""

import dataclasses
import struct
from collections import defaultdict
from collections.abc import Callable, Mapping

import torch

from everstep.replica_groups.checkpoints import dcp_format
from everstep.replica_groups.collectives.store import REQUEST_BYTES_MAX
from everstep.replica_groups.engine.member.rank_exchange import Posted
from everstep.state.checksums import tensor_checksums
from everstep.state.sharded import is_sharded, local_of

# This posts one rank's value, and returns those of the ranks that have come.
Exchange = Callable[[bytes], Posted]

# A rank posts the size and the checksum of each tensor.
_ENTRY = struct.Struct("<Q8s")
# The checksums travel in one request. In a state with more tensors, the smallest are not divided.
_TENSORS_MAX = (REQUEST_BYTES_MAX - 1024) // _ENTRY.size


@dataclasses.dataclass(frozen=True)
class Division:
    """The checksums of one rank's tensors, and the ranks that copy equal ones, both by path."""

    checksums: dict[str, bytes] = dataclasses.field(default_factory=dict)
    # The rank itself copies any tensor that has no writer.
    writers: dict[str, int] = dataclasses.field(default_factory=dict)
    # Whether this rank may have more to copy than when all ranks are punctual.
    is_uneven: bool = False


def divide(
    state: Mapping[str, object], tensors: Mapping[str, torch.Tensor], exchange: Exchange
) -> Division:
    """Find out which rank copies each of `tensors`, which are those of `state`."""
    tensors = _divisible(state, tensors)
    checksums = tensor_checksums(tensors)
    entries = (_ENTRY.pack(tensors[path].nbytes, it) for path, it in checksums.items())
    posted = exchange(b"".join(entries))
    writer_of = _choose_writers(posted)
    writers = {path: writer_of[it] for path, it in checksums.items() if it in writer_of}
    return Division(checksums, writers, is_uneven=not posted.are_all_punctual)


def _choose_writers(posted: Posted) -> dict[bytes, int]:
    """Return a rank for each checksum. Ranks that post later change none of these choices."""
    holders = defaultdict(list)
    for rank, value in sorted(posted.punctual.items()):
        for entry in _ENTRY.iter_unpack(value):
            holders[entry].append(rank)
    bytes_by_rank = dict.fromkeys(posted.punctual, 0)
    writers = {}
    # The tensors that leave the least choice come first, and the rest evens out the slices.
    for (size, checksum), ranks in sorted(holders.items(), key=lambda item: len(item[1])):
        writers[checksum] = min(ranks, key=bytes_by_rank.__getitem__)
        bytes_by_rank[writers[checksum]] += size
    for rank, value in posted.late.items():
        for _, checksum in _ENTRY.iter_unpack(value):
            writers.setdefault(checksum, rank)
    return writers


def _divisible(
    state: Mapping[str, object], tensors: Mapping[str, torch.Tensor]
) -> dict[str, torch.Tensor]:
    """Return the tensors that any rank could save, the largest first. All ranks sort them alike."""
    # torch's format stores some containers whole, such as a deque. Rank 0 needs their tensors.
    leaves = {dcp_format.name_of(keys): value for keys, value in dcp_format.leaves(state)}
    paths = [
        path
        for path, tensor in tensors.items()
        if leaves.get(path) is tensor and not is_sharded(tensor) and tensor.numel()
    ]
    paths.sort(key=lambda path: (-tensors[path].nbytes, path))
    return {path: local_of(tensors[path]) for path in paths[:_TENSORS_MAX]}
