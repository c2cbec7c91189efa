"""Computes checksums of tensors, on their own device unless a GPU is out of memory.

A checkpoint uses them to write a tensor only once if several ranks have it. Other callers detect
tensors that have changed, or that differ between ranks.
"""

import functools
import logging
from collections.abc import Mapping

import torch
import xxhash

from everstep.state.layout import as_bytes
from everstep.state.snapshot import memory_of

_ROW_WORDS = 1 << 16
# A GPU sums this many rows at a time, for which it needs 32 MiB.
_BATCH_ROWS = 64

log = logging.getLogger("everstep")


def tensor_checksums(tensors: Mapping[str, torch.Tensor]) -> dict[str, bytes]:
    """Return a checksum of each tensor's path, dtype, shape and values."""
    # An empty tensor, such as a rank's shard of a small parameter, has no rows to sum.
    empty = torch.empty(0, dtype=torch.uint8, device="cpu")
    on_host = {path: it if it.numel() else empty for path, it in tensors.items()}
    for device in {tensor.device for tensor in on_host.values() if not tensor.is_cpu}:
        on_device = {path: it for path, it in on_host.items() if it.device == device}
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
        # An emergency save may come while the activations fill the GPU. The host gets the same
        # sums.
        log.warning("copying a checkpoint is slower, since the GPU has no memory for the checksums")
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


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Do as `as_bytes`, but apply a conjugation or negation that torch has only noted as a flag."""
    return as_bytes(tensor.resolve_conj().resolve_neg())
