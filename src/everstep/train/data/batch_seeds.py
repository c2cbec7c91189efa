"""Gives each batch of an exact sampler random numbers of its own, wherever it is computed.

A batch has two seeds: one for reading it, which covers the dataset and `collate_fn`, and one for
its forward and backward pass. Both follow from the position of its first sample. The manual gives
the formula, and a job that resumes must go on with the same numbers, so it may never change.
"""

import zlib
from typing import Any

import torch

from everstep.engine.state.generators import seed_generators


def reading_seed(seed: int, position: int) -> int:
    return zlib.crc32(f"read {seed} {position}".encode())


def training_seed(seed: int, position: int) -> int:
    return zlib.crc32(f"train {seed} {position}".encode())


class SeededIndices(list[int]):
    """The indices of a batch, which seed the loader's worker when they arrive there.

    torch calls nothing of a sampler's in a worker. But the worker takes a batch's indices from its
    queue right before it reads that batch, on the same thread. So the indices rebuild themselves by
    a function that seeds. Unlike a wrapper of the dataset, this cannot be forgotten.
    """

    def __init__(self, indices: list[int], seed: int) -> None:
        super().__init__(indices)
        self._seed = seed

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _arrive, (list(self), self._seed)


def _arrive(indices: list[int], seed: int) -> list[int]:
    if torch.utils.data.get_worker_info() is not None:
        seed_generators(seed)
    return indices
