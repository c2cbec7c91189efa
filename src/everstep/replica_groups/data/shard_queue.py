"""Assigns a ShardedLoader's shards to replica groups, and tracks how far each is trained on.

Shards are read in order, and a member (a replica group that trains) normally keeps its shard to the
end. It may lose the shard if that is suspect or unreadable, or if a shard of an earlier epoch lacks
a reader. If a member dies, its shard is the next one to be handed out. Every member computes the
same queue, from the outcomes of the steps and the job's decisions about bad data.

A member's *slot* is its index among the readers of a step. Its *path* is the shards that it may
read in that step: its current one, and the one that follows if that ends.
"""

import itertools
from collections.abc import Container, Mapping, Sequence

from everstep.core.batches.sample_stream import slots_of
from everstep.replica_groups.data.skipped import SkippedBatch
from everstep.replica_groups.engine.reductions.header import IS_WAITING, Contribution

NO_SHARD = -1
# A shard that cannot be read waits for this many steps, unless nothing else is left.
POSTPONED_STEPS = 100


class ShardQueue:
    """The job's progress through the shards. A shard is known by its index in the script's list."""

    def __init__(self, shards: int) -> None:
        self.shards = shards
        # If this is not 0, the list repeats its data after so many shards. A shard may take days,
        # so no member then reads in a later epoch while a shard of an earlier one lacks a reader.
        self.shards_in_epoch = 0
        # This is the first shard that nobody has begun.
        self.next = 0
        # The first batch that is neither committed nor skipped, of each shard that was begun and
        # has not ended.
        self.begun: dict[int, int] = {}
        # The members that made the last committed step, in the order of their slots, and the shard
        # that each of them holds, or NO_SHARD.
        self.readers: dict[str, int] = {}
        # Nobody reads these shards for now, since each has a batch with which a group has died, and
        # too few groups are left to risk a retry (core/batches/suspect_batches.py).
        self.aside: list[int] = []
        self.skipped: list[SkippedBatch] = []
        # The readers that had no batch ready in the last step.
        self.waiting: set[str] = set()
        # The shards that could not be read, each with the steps that it has yet to wait. An entry
        # stays until its shard has given a batch again.
        self.postponed: dict[int, int] = {}
        # The batch at which a shard in progress ends, because the job has skipped its rest.
        self.ends: dict[int, int] = {}
        # The pieces of shards that the job has skipped (read_errors.py).
        self.lost_pieces: list[str] = []

    @property
    def has_ended(self) -> bool:
        return self.next >= self.shards and not self.begun

    @property
    def can_postpone(self) -> bool:
        """Whether a reader that puts its shard off would get another, of the same epoch."""
        unavailable = {*self.readers.values(), *self.aside, *self.postponed}
        has_other = self.next < self.shards or not self.begun.keys() <= unavailable
        return has_other and not self.shards_in_epoch

    def slots(self, members: Sequence[str]) -> list[str]:
        """Return the member of each slot: first the last step's readers, then the newcomers.

        In a list with epochs, newcomers first take the slots of readers that are gone.
        """
        readers = [*self.readers]
        if self.shards_in_epoch:
            present = set(members)
            newcomers = (member for member in members if member not in self.readers)
            readers = [it if it in present else next(newcomers, it) for it in readers]
        return slots_of(readers, members)

    def paths(self, slots: int) -> list[list[int]]:
        """Return for each slot the shards that it may read in the next step.

        A slot gets its current shard, and a second in case the first ends within the step. Near the
        end of the list it gets only one, or none. The last step's readers have the first slots.
        """
        newcomers = slots - len(self.readers)
        held = [*self.readers.values()] + [NO_SHARD] * newcomers
        # The shards that were begun but have no reader, as after a death, are handed out first.
        # Then come the unread ones, of which each slot needs at most two.
        # Postponed shards come last, until they have waited.
        orphans = sorted(self.begun.keys() - {*held, *self.aside})
        free = [*itertools.filterfalse(self.postponed.get, orphans)]
        free += range(self.next, min(self.shards, self.next + 2 * slots))
        free += filter(self.postponed.get, orphans)
        unassigned = iter(free)
        # Every slot gets its first shard before any slot gets a second.
        firsts = [next(unassigned, NO_SHARD) if shard == NO_SHARD else shard for shard in held]
        if self.shards_in_epoch:
            unassigned = iter(self._prefer_earlier_epochs(firsts, [*unassigned]))
        paths = []
        for first in firsts:
            second = next(unassigned, NO_SHARD)
            paths.append([shard for shard in (first, second) if shard != NO_SHARD])
        return paths

    def _prefer_earlier_epochs(self, firsts: list[int], free: list[int]) -> list[int]:
        """Swap shards in `firsts` for `free` ones of earlier epochs. Return those now free."""
        latest_first = sorted(range(len(firsts)), key=firsts.__getitem__, reverse=True)
        for index, slot in enumerate(latest_first[: len(free)]):
            if free[index] // self.shards_in_epoch < firsts[slot] // self.shards_in_epoch:
                firsts[slot], free[index] = free[index], firsts[slot]
        return sorted(free)

    def commit(self, readings: Mapping[str, Contribution]) -> None:
        """Note what each member has read of its path in a committed step."""
        paths = self.paths(max(reading.slots for reading in readings.values()))
        skipped = self.skipped_by_shard()
        self.readers = {}
        self.waiting = set()
        for shard, steps in self.postponed.items():
            self.postponed[shard] = max(0, steps - 1)
        for reader, reading in readings.items():
            # A ShardedLoader knows no batch size, and uses that field to say that its shard is not
            # ready.
            if reading.batch_size == IS_WAITING:
                self.waiting.add(reader)
            path = paths[reading.slot]
            # `draws` counts all batches that the member has read, and `further` those of them that
            # are from its second shard. `ended` is how many shards of its path have ended.
            # Take the path [4, 7] with draws=3, further=1 and ended=1. The member has read the last
            # two batches of shard 4 and the first of shard 7, which it now holds.
            drawn = (reading.draws - reading.further, reading.further)
            finished_count = reading.ended
            finished_shards = path[:finished_count]
            reached_shards = path[: finished_count + 1]
            for shard, batches in zip(reached_shards, drawn, strict=False):
                self._begin(shard)
                self.begun[shard] = batch_after(self.begun[shard], batches, skipped.get(shard, ()))
                if batches and shard in self.postponed:
                    del self.postponed[shard]
            for shard in finished_shards:
                del self.begun[shard]
                self.postponed.pop(shard, None)
                self.ends.pop(shard, None)
            unfinished = path[finished_count:]
            self.readers[reader] = unfinished[0] if unfinished else NO_SHARD

    def skipped_by_shard(self) -> dict[int, dict[int, SkippedBatch]]:
        by_shard: dict[int, dict[int, SkippedBatch]] = {}
        for each in self.skipped:
            by_shard.setdefault(each.shard, {})[each.batch] = each
        return by_shard

    def skip(self, record: SkippedBatch) -> None:
        shard = record.shard
        self._begin(shard)
        self.skipped.append(record)
        if shard in self.begun:
            self.begun[shard] = batch_after(self.begun[shard], 0, self.skipped_by_shard()[shard])

    def set_aside(self, shards: list[int]) -> None:
        self.aside = shards
        self._take_from_readers(shards)

    def postpone(self, shard: int) -> None:
        self.postponed[shard] = POSTPONED_STEPS
        self._take_from_readers([shard])

    def _take_from_readers(self, shards: list[int]) -> None:
        for shard in shards:
            self._begin(shard)
        self.readers = {
            reader: NO_SHARD if shard in shards else shard for reader, shard in self.readers.items()
        }

    def _begin(self, shard: int) -> None:
        """Mark this shard as begun, and any unread shards before it, so that none is skipped.

        An earlier shard may have been assigned to a member that died before reading from it.
        """
        for number in range(self.next, shard + 1):
            self.begun[number] = 0
        self.next = max(self.next, shard + 1)


def batch_after(first: int, count: int, skipped: Container[int]) -> int:
    """Return the batch that is drawn next after `count` draws that begin at batch `first`."""
    number = first
    while count or number in skipped:
        if number not in skipped:
            count -= 1
        number += 1
    return number
