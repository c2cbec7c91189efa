"""Seeds each batch of `es.DistributedSampler(exact=True)` alike, whichever rank computes it.

A batch has two seeds: one for reading it, which covers the dataset and `collate_fn`, and one for
its forward and backward pass. Both follow from the position of its first sample. The manual gives
the formula, and a job that resumes must continue with the same numbers, so it may never change.
"""

import contextlib
import zlib
from collections.abc import Generator, Iterator
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.data.exact_limits import ExactLimits
from everstep.replica_groups.data.rank_blocks import RankBlocks
from everstep.replica_groups.engine.api import EngineApi
from everstep.state.generators import current_generators, seed_generators


class BatchSeeds:
    """Temporarily seeds the script's generators for the batches of one sampler."""

    def __init__(self, engine: EngineApi, blocks: RankBlocks, seed: int) -> None:
        self._generators = engine.generators
        self._blocks = blocks
        self._seed = seed
        self.limits = ExactLimits(engine)
        # Where each batch begins that the script has taken in the current step.
        self._positions: list[int] = []

    def _seed_for(self, purpose: str, position: int) -> int:
        return zlib.crc32(f"{purpose} {self._seed} {position}".encode())

    # ---- a batch is read

    def for_loader(self, indices: list[int], position: int, *, has_workers: bool) -> list[int]:
        """Seed the process that reads this batch, and return the indices to give to the loader."""
        seed = self._seed_for("read", position)
        if has_workers:
            return SeededIndices(indices, seed)
        self._generators.seed(seed)
        return indices

    def read(self, batches: Iterator[Any], default: object) -> Any:
        """Return the loader's next batch, and undo the seeding by `for_loader`."""
        # Between two batches of a step the generators stay seeded: saving their state is slow.
        was_seeded = self._generators.is_active
        try:
            return next(batches, default)
        finally:
            if not was_seeded:
                self._generators.restore()

    # ---- a batch is computed

    def each_seeded(self, batches: Iterator[Any]) -> Generator[Any]:
        """Yield the batches of one step, each with the generators seeded for it."""
        self._positions = []
        try:
            for batch in batches:
                self._positions.append(self._blocks.used[-1][0])
                self._begin(self._positions[-1])
                yield batch
        finally:
            self.end()

    @contextlib.contextmanager
    def seeded(self, number: int) -> Iterator[None]:
        if not 0 <= number < len(self._positions):
            raise ConfigError(
                f"sampler.seeded({number}): this rank has taken {len(self._positions)} batches in "
                "this step, and they are counted from 0"
            )
        self._begin(self._positions[number])
        try:
            yield
        finally:
            self.end()

    def _begin(self, position: int) -> None:
        self.limits.batch_begins()
        self._generators.seed(self._seed_for("train", position))

    def end(self) -> None:
        """Give the script its generators back, if it is within a batch."""
        if self._generators.is_active:
            self.limits.batch_ends()
            self._generators.restore()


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
        seed_generators(current_generators(), seed)
    return indices
