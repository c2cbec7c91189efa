"""Lets the engine retry, postpone or skip a suspect batch of an `es.ShardedLoader`.

A batch becomes suspect after a crash, NaN gradients or failed reads. What the engine calls a
"sample" is here one batch for each reading rank of a group. A group's *path* is the shards that it
may read in the current step.

A shard can only be read in order. So to try a batch elsewhere, two groups exchange their shards,
and to set a batch aside is to set its shard aside.

The `queue` is the job's progress, and is equal on all members. Its `next` is the first shard that
nobody has begun, and `begun` maps each shard in progress to its first uncommitted batch. Nobody
reads the shards in `aside` for now. A group's *slot* is its number among the step's readers.

The protocol `StreamTracker` in engine/suspects/sources.py describes the methods.
"""

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from everstep.core.batches.evidence import Remedy, Unreadable
from everstep.errors import sendable_text
from everstep.replica_groups.data.read_errors import why_of
from everstep.replica_groups.data.shard_queue import NO_SHARD, ShardQueue, batch_after
from everstep.replica_groups.data.shard_readers import ShardReaders
from everstep.replica_groups.data.skipped import SkippedBatch

# A sample's number is its shard times this, plus its batch.
_BATCHES_MAX = 1 << 36


class Reading(NamedTuple):
    """What this rank has done in the current step."""

    # The member of each slot.
    readers: Sequence[str]
    # How many ranks of this group take a shard's batches in turn.
    ranks: int
    # How many batches it has drawn from each shard of its path, and how many of those are reduced.
    drawn: Mapping[int, int]
    reduced: Mapping[int, int]
    # It has had no batch ready in its latest step.
    is_waiting: bool


class ShardTracker:
    """The engine's interface to the uncommitted batches of one ShardedLoader."""

    keeps_order = False

    def __init__(
        self,
        queue: ShardQueue,
        readers: ShardReaders,
        reading: Callable[[], Reading],
        plan_again: Callable[[], None],
        drop_stand_in: Callable[[], None],
    ) -> None:
        """`plan_again` tells the loader that the queue has changed.

        `drop_stand_in` tells it that its latest batch may be suspect, and must not serve as a
        *stand-in*: a batch whose gradients do not count, for a step in which no other is ready.
        """
        self._queue = queue
        self._readers = readers
        self._reading = reading
        self._plan_again = plan_again
        self._drop_stand_in = drop_stand_in

    @property
    def is_blocked(self) -> bool:
        """Whether shards remain, but all of them are set aside."""
        queue = self._queue
        return (
            bool(queue.aside)
            and queue.next >= queue.shards
            and queue.begun.keys() <= {*queue.aside}
        )

    def _next_numbers(self, shard: int, count: int) -> list[int]:
        first = self._queue.begun.get(shard, 0)
        skipped = self._queue.skipped_by_shard().get(shard, ())
        return [shard * _BATCHES_MAX + batch_after(first, draw, skipped) for draw in range(count)]

    def held(self, *, only_reduced: bool) -> list[list[int]]:
        reading = self._reading()
        counts = reading.reduced if only_reduced else reading.drawn
        return [[it] for shard, count in counts.items() for it in self._next_numbers(shard, count)]

    def unreadable(self) -> list[int] | None:
        return [] if self._readers.has_raised else None

    @property
    def awaits_data(self) -> bool:
        return self._reading().is_waiting

    def reports(self, source: str) -> list[Unreadable]:
        return [
            Unreadable(
                sample=(source, shard * _BATCHES_MAX + failure.batch),
                why=sendable_text(why_of(failure.error)),
                remedy=remedy,
                piece=failure.piece,
            )
            for shard, failure, remedy in self._readers.remedies()
        ]

    def remedy(self, report: Unreadable, step: int) -> None:
        queue = self._queue
        _, number = report.sample
        shard, batch = divmod(number, _BATCHES_MAX)
        if report.remedy is Remedy.SKIP_PIECE:
            # A piece is a part of a shard, such as one file's rest. The loader reads on after it.
            queue.lost_pieces.append(report.piece)
            return
        if report.remedy is Remedy.POSTPONE:
            queue.postpone(shard)
        else:
            why = f"cannot be read ({report.why})"
            if report.remedy is Remedy.SKIP_REST:
                why += ", so its shard ends there"
                queue.ends[shard] = min(batch, queue.ends.get(shard, batch))
            queue.skip(SkippedBatch(step, shard, batch, why, is_fatal=True))
        self._plan_again()

    def dealt_to_others(self, present: Collection[str]) -> dict[str, list[int]]:
        reading = self._reading()
        # Another group has drawn about as often as this one, and has read one batch ahead.
        count = max(1, sum(reading.reduced.values())) + 1
        paths = self._queue.paths(len(reading.readers)) if reading.readers else []
        return {
            reader: self._next_numbers(path[0], count)
            for reader, path in zip(reading.readers, paths, strict=False)
            if path and reader not in present
        }

    def is_pending(self, number: int) -> bool:
        shard, batch = divmod(number, _BATCHES_MAX)
        queue = self._queue
        if shard not in queue.begun:
            return queue.next <= shard < queue.shards
        return batch >= queue.begun[shard] and batch not in queue.skipped_by_shard().get(shard, ())

    def describe(self, numbers: Sequence[int]) -> str:
        ranks = self._reading().ranks
        texts = []
        for shard, of_shard in itertools.groupby(numbers, key=lambda it: it // _BATCHES_MAX):
            batches = [it % _BATCHES_MAX * ranks + rank for it in of_shard for rank in range(ranks)]
            noun = "batches" if len(batches) > 1 else "batch"
            texts.append(
                f"{noun} {', '.join(map(str, batches))} of {self._readers.shelf.name_of(shard)}"
            )
        return " and ".join(texts)

    def skip(self, numbers: Sequence[int], step: int, why: str, *, is_fatal: bool) -> None:
        for number in numbers:
            self._queue.skip(SkippedBatch(step, *divmod(number, _BATCHES_MAX), why, is_fatal))
        self._drop_stand_in()
        self._plan_again()

    def set_aside(self, numbers: Sequence[int]) -> None:
        shards = sorted({number // _BATCHES_MAX for number in numbers})
        if shards != self._queue.aside:
            self._queue.set_aside(shards)
            self._drop_stand_in()
            self._plan_again()

    def order(self, members: Sequence[str]) -> list[str]:
        return self._queue.slots(members)

    def place_of(self, number: int, groups: int) -> int | None:
        paths = self._queue.paths(groups)
        return next(
            (slot for slot, path in enumerate(paths) if number // _BATCHES_MAX in path), None
        )

    def reorder(self, order: list[str]) -> None:
        shards = [*self._queue.readers.values()] + [NO_SHARD] * len(order)
        self._queue.readers = dict(zip(order, shards, strict=False))
        self._drop_stand_in()
        self._plan_again()
