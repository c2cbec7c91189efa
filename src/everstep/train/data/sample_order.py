"""Turns a DistributedSampler's positions into indices of the dataset, shuffled for each epoch.

With a dataset of 100 samples, position 250 is the sample at offset 50 in the order of epoch 2.
"""

import torch


class SampleOrder:
    """The order of a dataset's samples in each epoch. With equal seeds all ranks get the same."""

    def __init__(self, length: int, *, seed: int, shuffle: bool) -> None:
        self._length = length
        self._seed = seed
        self._shuffle = shuffle
        # The shuffled order of the indices, for the newest epochs.
        self._orders: dict[int, torch.Tensor] = {}

    def index(self, position: int) -> int:
        """Return the dataset's index for a position in the sample stream."""
        epoch, offset = divmod(position, self._length)
        if not self._shuffle:
            return offset
        if epoch not in self._orders:
            generator = torch.Generator(device="cpu").manual_seed(self._seed + epoch)
            self._orders = {
                kept: order for kept, order in self._orders.items() if kept >= epoch - 1
            }
            self._orders[epoch] = torch.randperm(self._length, generator=generator, device="cpu")
        return int(self._orders[epoch][offset])
