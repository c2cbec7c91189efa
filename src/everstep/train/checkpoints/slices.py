"""Divides the tensors that ranks of a group have in common, so that only one rank saves each.

Ranks that hold copies of a model need not hold copies of the rest: ZeRO shards the optimizer, and
buffers or the script's own values may differ. So nothing is assumed. Each rank computes a checksum
of each tensor, where that tensor lies, and the ranks exchange those. A rank's *slice* consists of
whole tensors, so the files are read like any others.

A rank may come to a save long after the others, or only when they have gone on. So the punctual
ranks divide their tensors among themselves, and a late rank copies only what no rank before it had.
In whatever order they come, each distinct tensor is copied once.
"""

import dataclasses
import functools
import logging
import struct
from collections import defaultdict
from collections.abc import Callable, Mapping

import torch
import xxhash

from everstep.collectives.store import REQUEST_BYTES_MAX
from everstep.engine.member.rank_exchange import Posted
from everstep.recovery.sharded import is_sharded, local_of
from everstep.recovery.snapshot import memory_of
from everstep.train.checkpoints import dcp_format
from everstep.train.checkpoints.host_copies import bytes_of

# This posts one rank's value, and returns those of the ranks that have come.
Exchange = Callable[[bytes], Posted]

# A rank posts the size and the checksum of each tensor.
_ENTRY = struct.Struct("<Q8s")
# The checksums travel in one request. In a state with more tensors, the smallest are not divided.
_TENSORS_MAX = (REQUEST_BYTES_MAX - 1024) // _ENTRY.size
_ROW_WORDS = 1 << 16
# A GPU sums this many rows at a time, for which it needs 32 MiB.
_BATCH_ROWS = 64

log = logging.getLogger("everstep")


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
    checksums = _checksums(tensors)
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


def _checksums(tensors: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Return a checksum of each tensor's path, dtype, shape and values."""
    on_host = dict(tensors)
    for device in {tensor.device for tensor in tensors.values() if not tensor.is_cpu}:
        on_device = {path: it for path, it in tensors.items() if it.device == device}
        on_host.update(_sums_on_host(on_device))
    checksums = {}
    for path, tensor in tensors.items():
        checksum = xxhash.xxh3_64(repr((path, tensor.dtype, tensor.shape)).encode())
        checksum.update(memory_of(bytes_of(on_host[path])))
        checksums[path] = checksum.digest()
    return checksums


def _sums_on_host(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the `row_sums` of one GPU's tensors."""
    try:
        sums = {path: row_sums(it) for path, it in tensors.items()}
        joined = torch.cat([batch for batches in sums.values() for batch in batches]).cpu()
    except torch.OutOfMemoryError:
        # A rescue may come while the activations fill the GPU. The host gets the same sums.
        log.warning("a checkpoint's copy is slower, since the GPU has no memory for the checksums")
        return {path: torch.cat(row_sums(it.cpu())) for path, it in tensors.items()}
    lengths = [sum(map(len, batches)) for batches in sums.values()]
    return dict(zip(sums, torch.split(joined, lengths), strict=True))


def row_sums(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Reduce each row of the tensor's 32-bit words to a number, on its device and in batches.

    Each word is multiplied by the random 64-bit factor of its column. So any two rows that differ
    have the same sum with a chance of 2**-32 at worst. The cheaper sum in weight_digest.py is made
    for faults, and would take two masks with equal sums of rows and columns for the same.
    """
    words = bytes_of(tensor)
    # Bytes that make no aligned words count as one word each.
    if words.storage_offset() % 4 == 0 and len(words) % 4 == 0:
        words = words.view(torch.int32)
    in_full_rows = len(words) - len(words) % _ROW_WORDS
    full_rows = words[:in_full_rows].view(-1, _ROW_WORDS)
    batches = [*torch.split(full_rows, _BATCH_ROWS), words[None, in_full_rows:]]
    factors = _factors(words.device)
    return [(rows * factors[: rows.shape[1]]).sum(1) for rows in batches if rows.numel()]


@functools.cache
def _factors(device: torch.device) -> torch.Tensor:
    """Return a pseudo-random number for each column, the same on every rank."""
    factors = torch.empty(_ROW_WORDS, dtype=torch.int64, device="cpu")
    generator = torch.Generator("cpu").manual_seed(0)
    return factors.random_(-(2**63), None, generator=generator).to(device)
