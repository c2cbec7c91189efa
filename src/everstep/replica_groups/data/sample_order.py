"""Turns a DistributedSampler's positions into indices of the dataset, shuffled for each epoch.

With a dataset of 100 samples, position 250 is the sample at offset 50 in the order of epoch 2.

A small dataset has the order of torch's DistributedSampler, which is a table with 8 bytes for each
sample. The order of a large one is computed, one index at a time. A checkpoint stores only a
position in the order, so neither kind of order may ever change.
"""

import hashlib
import math
import struct
from collections.abc import Iterable

import torch

# Each rank holds the tables of two epochs. At this length, they take 256 MiB.
TABLE_LENGTH_MAX = 1 << 24
_MASK_64 = (1 << 64) - 1


class SampleOrder:
    """The order of a dataset's samples in each epoch. With equal seeds all ranks get the same."""

    def __init__(self, length: int, *, seed: int, shuffle: bool) -> None:
        self._length = length
        self._seed = seed
        self._shuffle = shuffle
        self.is_large = shuffle and length > TABLE_LENGTH_MAX
        # Whether the order is computed, and not a table. A loaded state may `switch` this.
        self.is_computed = self.is_large
        # The shuffled order of the indices, for the newest epochs.
        self._orders: dict[int, torch.Tensor | ComputedPermutation] = {}

    def switch(self, *, is_computed: bool) -> None:
        """Use a computed order or a table, whichever the loaded state was saved with."""
        self.is_computed = is_computed
        self._orders.clear()

    def index(self, position: int) -> int:
        """Return the dataset's index for a position in the sample stream."""
        return self.indices([position])[0]

    def indices(self, positions: Iterable[int]) -> list[int]:
        if not self._shuffle:
            return [position % self._length for position in positions]
        indices = []
        for position in positions:
            epoch, offset = divmod(position, self._length)
            if epoch not in self._orders:
                # Keep the previous epoch's order, since a batch may span both. Drop older ones.
                self._orders = {
                    kept: order for kept, order in self._orders.items() if kept >= epoch - 1
                }
                self._orders[epoch] = self._order_of(epoch)
            indices.append(int(self._orders[epoch][offset]))
        return indices

    def _order_of(self, epoch: int) -> torch.Tensor | ComputedPermutation:
        if self.is_computed:
            return ComputedPermutation(self._length, key=f"{self._seed} {epoch}")
        generator = torch.Generator(device="cpu").manual_seed(self._seed + epoch)
        return torch.randperm(self._length, generator=generator, device="cpu")


class ComputedPermutation:
    """A shuffled `range(length)` that takes no memory: a Feistel network with cycle walking.

    The numbers are laid out in the smallest square that holds them all. A round rotates each column
    by a distance that looks random, and then transposes the square. That can be undone, so no two
    numbers ever meet.
    """

    def __init__(self, length: int, key: str) -> None:
        self._length = length
        self._side = math.isqrt(length - 1) + 1
        self._round_keys = struct.unpack("<8Q", hashlib.blake2b(key.encode()).digest())

    def __getitem__(self, offset: int) -> int:
        index = self._permute_square(offset)
        # The square has a few cells too many. Each cycle through them leads back into the range.
        while index >= self._length:
            index = self._permute_square(index)
        return index

    def _permute_square(self, cell: int) -> int:
        row, column = divmod(cell, self._side)
        for key in self._round_keys:
            row, column = column, (row + _mix(column ^ key)) % self._side
        return row * self._side + column


def _mix(number: int) -> int:
    """Hash a number of 64 bits, with the constants of SplitMix64."""
    number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9 & _MASK_64
    number = (number ^ number >> 27) * 0x94D049BB133111EB & _MASK_64
    return number ^ number >> 31
