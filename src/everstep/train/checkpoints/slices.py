"""Divides the tensors that are equal on all ranks of a group, so that only one rank saves each.

Ranks that hold copies of a model need not hold copies of the rest: ZeRO shards the optimizer, and
buffers or the script's own values may differ. So nothing is assumed. Each rank computes a checksum
of each tensor, where that tensor lies, and the ranks exchange those. A rank's *slice* consists of
whole tensors, so the files are read like any others.
"""

import functools
from collections.abc import Callable, Mapping

import torch
import xxhash

from everstep.collectives.store import REQUEST_BYTES_MAX
from everstep.recovery.sharded import is_sharded, local_of
from everstep.recovery.snapshot import memory_of
from everstep.train.checkpoints import dcp_format
from everstep.train.checkpoints.host_copies import bytes_of

# This takes one rank's value, and returns those of all ranks, or None if they have not met.
Exchange = Callable[[bytes], list[bytes] | None]

_CHECKSUM_BYTES = 8
# The checksums travel in one request. In a state with more tensors, the smallest are not divided.
_TENSORS_MAX = (REQUEST_BYTES_MAX - 1024) // _CHECKSUM_BYTES
_ROW_WORDS = 1 << 16
# A GPU sums this many rows at a time, for which it needs 32 MiB.
_BATCH_ROWS = 64


def choose_writers(
    state: Mapping[str, object], tensors: Mapping[str, torch.Tensor], exchange: Exchange
) -> dict[str, int] | None:
    """Return the rank that saves each tensor that all ranks share, by path. All ranks call this.

    `tensors` are those of `state`. Returns None if the ranks have not been able to compare them.
    """
    tensors = _divisible(state, tensors)
    try:
        checksums = _checksums(tensors)
    except torch.OutOfMemoryError:
        # A rescue may come while the activations fill the GPU.
        checksums = {}
    gathered = exchange(b"".join(checksums.values()))
    if gathered is None or not all(gathered):
        return None
    shared = set.intersection(*map(_split, gathered))
    bytes_by_rank = [0] * len(gathered)
    writers = {}
    for path, tensor in tensors.items():
        if checksums[path] in shared:
            writers[path] = bytes_by_rank.index(min(bytes_by_rank))
            bytes_by_rank[writers[path]] += tensor.nbytes
    return writers


def _split(joined: bytes) -> set[bytes]:
    return {joined[at : at + _CHECKSUM_BYTES] for at in range(0, len(joined), _CHECKSUM_BYTES)}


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
        sums = {path: row_sums(it) for path, it in tensors.items() if it.device == device}
        joined = torch.cat([batch for batches in sums.values() for batch in batches]).cpu()
        lengths = [sum(map(len, batches)) for batches in sums.values()]
        on_host.update(zip(sums, torch.split(joined, lengths), strict=True))
    checksums = {}
    for path, tensor in tensors.items():
        checksum = xxhash.xxh3_64(repr((path, tensor.dtype, tensor.shape)).encode())
        checksum.update(memory_of(bytes_of(on_host[path])))
        checksums[path] = checksum.digest()
    return checksums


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
