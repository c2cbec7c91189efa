"""Computes a digest of weights, which members or ranks compare to see whether theirs are equal.

The weights come as `Piece`s, each a byte range of one parameter (weight_parts.py). Bytes on the
host are hashed directly. Bytes on a GPU stay there: the GPU computes a checksum of them (`sum_of`),
and only that number is copied to the host and hashed.
"""

import functools
from collections.abc import Iterable, Iterator, Sequence

import torch
import xxhash
from torch import Tensor

from everstep.replica_groups.engine.divergence.weight_parts import Layout, Piece, Watched

# `sum_of` copies at most this many bytes at a time, to limit its use of device memory.
BATCH_BYTES = 32 << 20
_SEED_MASK = (1 << 64) - 1
# `sum_of` lays the bytes out in rows of this many words.
_COLUMNS = 1024
_WORD_BYTES = 4


class Digest:
    """A digest of some pieces. Devices compute their share of it in the background."""

    def __init__(self, pieces: Iterable[Piece], seed: int) -> None:
        """Hash the pieces that are in host memory. Start the checksums of the other pieces."""
        self._hash = xxhash.xxh3_64(seed=seed & _SEED_MASK)
        on_devices: dict[torch.device, list[Tensor]] = {}
        for piece in pieces:
            if piece.is_on_host:
                self._hash.update(piece.memory())
            else:
                on_devices.setdefault(piece.device, []).append(piece.read())
        self._device_sums = [PendingInteger(sum_of(blocks)) for blocks in on_devices.values()]

    def value(self) -> int:
        """Wait for the devices, and return the digest: a number from 0 to 2**62 - 1."""
        while self._device_sums:
            number = self._device_sums.pop(0).read()
            self._hash.update(number.to_bytes(8, "little", signed=True))
        # The digest must stay below 2**62, which comparison.py uses to say "no digest".
        return self._hash.intdigest() >> 2


def digest_of_all(parameters: Iterable[Tensor]) -> int:
    """Return a digest of every byte of these parameters. It waits for their devices."""
    layout = Layout([Watched("", parameter) for parameter in parameters], parts_max=1, host="cpu")
    return Digest(layout.pieces(0), seed=0).value()


class PendingInteger:
    """One integer on its way to the host. The copy is queued behind its device's earlier work."""

    def __init__(self, number: Tensor) -> None:
        self._number = torch.empty((), dtype=torch.int64, pin_memory=number.is_cuda, device="cpu")
        self._number.copy_(number, non_blocking=number.is_cuda)
        self._copied_event = (
            torch.cuda.current_stream(number.device).record_event() if number.is_cuda else None
        )

    def read(self) -> int:
        if self._copied_event is not None:
            self._copied_event.synchronize()
        return int(self._number)


def sum_of(blocks: Sequence[Tensor]) -> Tensor:
    """Return a checksum of these flat uint8 tensors, as an int64 scalar on their device.

    Changing any single 32-bit word changes the checksum. The words are arranged in rows of 1024.
    Each row sum and each column sum is multiplied by an odd factor of its own, so a word's position
    matters too. Integer sums are the same on every device, in any order of addition.
    """
    total = torch.zeros((), dtype=torch.int64, device=blocks[0].device)
    for batch in in_batches(blocks, BATCH_BYTES):
        size = sum(block.numel() for block in batch)
        # Zeros fill up the last row.
        padding = batch[0].new_zeros(-size % (_COLUMNS * _WORD_BYTES))
        words = torch.cat([*batch, padding]).view(torch.int32).view(-1, _COLUMNS)
        factors = _odd_factors(words.device)
        rows = (words.sum(1, dtype=torch.int64) * factors[: len(words)]).sum()
        columns = (words.sum(0, dtype=torch.int64) * factors[:_COLUMNS]).sum()
        # This multiplies each word by (2 * row factor + column factor), which is odd. A word
        # changes by less than 2**32, and that times an odd number is never a multiple of 2**64.
        # So the change shows even if the sum wraps around.
        batch_sum = rows * 2 + columns
        # The 3 makes the order of the batches matter. It is odd too, so it hides no change.
        total = total * 3 + batch_sum
    return total


def in_batches(blocks: Iterable[Tensor], limit: int) -> Iterator[list[Tensor]]:
    """Group the blocks, in order, into lists of at most `limit` bytes. Larger blocks are split."""
    batch: list[Tensor] = []
    bytes_left = limit
    for block in blocks:
        for piece in torch.split(block, limit):
            if piece.numel() > bytes_left:
                yield batch
                batch = []
                bytes_left = limit
            batch.append(piece)
            bytes_left -= piece.numel()
    if batch:
        yield batch


@functools.cache
def _odd_factors(device: torch.device) -> Tensor:
    """Return pseudo-random odd numbers, one for each row of a batch, the same on every member."""
    count = BATCH_BYTES // (_COLUMNS * _WORD_BYTES)
    digests = (xxhash.xxh3_64_intdigest(number.to_bytes(4, "little")) for number in range(count))
    # The shift makes an unsigned 64-bit digest fit into an int64, and `| 1` makes it odd.
    return torch.tensor(
        [(digest >> 1) | 1 for digest in digests], dtype=torch.int64, device="cpu"
    ).to(device)
