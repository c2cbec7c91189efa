"""The record of a batch that the job has skipped, for `sampler.skipped` and `loader.skipped`."""

from typing import NamedTuple


class SkippedSamples(NamedTuple):
    """A DistributedSampler has skipped these indices of its dataset at `step`, in one epoch."""

    step: int
    indices: list[int]
    why: str


class SkippedBatch(NamedTuple):
    """A ShardedLoader has skipped this batch of this shard at `step`. Both are counted from 0.

    If the ranks of a group take batches in turn, `batch` counts such rounds.
    """

    step: int
    shard: int
    batch: int
    why: str
    # The batch has crashed groups, or cannot be read.
    is_fatal: bool
