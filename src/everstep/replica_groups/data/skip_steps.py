"""Moves a sampler or loader past the data of some steps, for `everstep rollback --skip-steps`.

Only the script knows how much a step draws: it may accumulate, or step two optimizers with one
batch. So each *source* (a sampler or loader) keeps the sizes of its latest steps, and the next ones
are taken to be alike.
"""

import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from everstep.replica_groups.data.sample_order import SampleOrder
from everstep.replica_groups.data.sampler_progress import SamplerProgress
from everstep.replica_groups.data.shard_queue import ShardQueue
from everstep.replica_groups.engine.reductions.header import Contribution
from everstep.replica_groups.engine.reductions.sample_sources import SkippedData
from everstep.state.loader_batches import indices_of

# A source keeps this many sizes. That is a whole number of iterations with 1 to 4 or 6 optimizers.
RECENT_STEPS = 12
# At most this many of a dataset's indices are listed, which takes a few seconds.
INDICES_MAX = 1_000_000
# One group measures the shards while all others wait, and 1,000 groups read thousands of shards. So
# only this many are measured, and the rest are taken to have their median length.
MEASURED_SHARDS_MAX = 32


def _steps_and_size(steps: int, recent_sizes: Sequence[int]) -> tuple[int, int]:
    """Return how many of the next `steps` draw from a source, and how much each of those draws."""
    sizes = [size for size in recent_sizes if size]
    if not sizes:
        return 0, 0
    return math.ceil(steps * len(sizes) / len(recent_sizes)), statistics.median_high(sizes)


def skip_samples(
    progress: SamplerProgress, order: SampleOrder, steps: int, recent_sizes: Sequence[int]
) -> SkippedData:
    """Move a sampler on. `recent_sizes` count samples."""
    steps, size = _steps_and_size(steps, recent_sizes)
    count = steps * (progress.global_batch_size or size)
    if not count:
        return SkippedData("nothing, since the latest steps have not read from it", [])
    stream = progress.stream
    listed = stream.block(0, min(count, INDICES_MAX))
    first_epoch, first = divmod(listed[0], progress.length)
    last_epoch, last = divmod(stream.block(count - 1, 1)[0], progress.length)
    stream.commit([0], count)
    details = [str(index) for index in order.indices(listed)]
    if count > len(listed):
        details.append(f"and {count - len(listed)} more")
    span = f"from position {first} in epoch {first_epoch} to position {last} in epoch {last_epoch}"
    return SkippedData(f"{count} samples, {span}", details)


def skip_batches(
    queue: ShardQueue,
    open_shard: Callable[[int], Iterable[Any]],
    steps: int,
    recent_sizes: Sequence[int],
    ranks: int,
) -> SkippedData:
    """Move a ShardedLoader's queue on, by simulating the steps. `recent_sizes` count sets.

    A *set* has one batch for each of a group's `ranks`. The *readers* are the groups that made the
    last step, and a *slot* is an index among them. A slot's *path* is its current shard, and a
    second in case that ends within the step. `queue.begun` has the next set of each partly read
    shard, and `queue.next` is the first unread shard.
    """
    steps, size = _steps_and_size(steps, recent_sizes)
    readers = [*queue.readers] or [""]
    furthest = max(queue.begun.values(), default=0) + steps * math.ceil(size / len(readers))
    lengths = _ShardLengths(open_shard, ranks, enough=furthest + 1)
    began_at = dict(queue.begun)
    first_unread = queue.next
    sets = 0
    for _ in range(steps):
        if queue.has_ended:
            break
        paths = queue.paths(len(readers))
        readings = {
            reader: _reading(queue, lengths, paths, slot, len(range(slot, size, len(readers))))
            for slot, reader in enumerate(readers)
        }
        sets += sum(reading.draws for reading in readings.values())
        queue.commit(readings)
    details = []
    for shard in [*sorted(began_at), *range(first_unread, queue.next)]:
        first = began_at.get(shard, 0)
        end = queue.begun.get(shard)
        if end != first:
            last = "its end" if end is None else end * ranks - 1
            details.append(f"shard {shard}: batches {first * ranks} to {last}")
    about = "about " if lengths.has_guessed else ""
    return SkippedData(f"{about}{sets * ranks} batches of {len(details)} shards", details)


class _ShardLengths:
    """Measures shards in batch sets. A stream is read for that, but not beyond `enough` sets."""

    def __init__(self, open_shard: Callable[[int], Iterable[Any]], ranks: int, enough: int) -> None:
        self._open_shard = open_shard
        self._ranks = ranks
        self._enough = enough
        self._measured: dict[int, int] = {}
        self.has_guessed = False

    def of(self, shard: int) -> int:
        """Return the shard's length in sets, which is a guess beyond MEASURED_SHARDS_MAX shards."""
        if shard not in self._measured:
            if len(self._measured) >= MEASURED_SHARDS_MAX:
                self.has_guessed = True
                return max(1, statistics.median_high(self._measured.values()))
            loader = self._open_shard(shard)
            # A map-style DataLoader is counted by its indices, which loads no samples.
            batches = itertools.islice(indices_of(loader) or loader, self._enough * self._ranks)
            self._measured[shard] = math.ceil(sum(1 for _ in batches) / self._ranks)
        return self._measured[shard]


def _reading(
    queue: ShardQueue, lengths: _ShardLengths, paths: list[list[int]], slot: int, wanted: int
) -> Contribution:
    """Return what the reader in `slot` would report of a step in which it wants this many sets."""
    drawn = [0, 0]
    ended = 0
    for place, shard in enumerate(paths[slot]):
        if sum(drawn) == wanted:
            break
        left = max(0, lengths.of(shard) - queue.begun.get(shard, 0))
        drawn[place] = min(left, wanted - sum(drawn))
        if drawn[place] == left:
            ended += 1
    return Contribution(
        slot=slot, slots=len(paths), draws=sum(drawn), ended=ended, further=drawn[1]
    )
