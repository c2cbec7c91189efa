"""Knows a loader's position for an in-memory checkpoint that may be saved after any read.

`memory.iter()` needs this, and so does a loader that reads ahead, such as accelerate's. A
*bookmark* is a position to which the loader's reader can return (*seek*) after a restart.

Usually the save can take its own bookmark, but not in two cases. After a read-ahead (`look_back`),
it needs one from before those reads. And a reader that seeks with the loader's `load_state_dict()`
may have to verify that by the checksum of the next batch (`needs_checksum`). Reading that batch
early would change the order in which random numbers are drawn. In both cases the tracker takes
bookmarks as it goes. A seek goes to the latest one, and repeats the few reads after it.
"""

import collections
import time
from typing import Any

import msgspec

from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.reader_bookmark import END, Inputs, ReaderBookmark
from everstep.state.batch_checksum import checksum_of

# Bookmarks with a checksum are spaced so that they add about this much to each read,
COST_PER_READ_S = 0.001
# but within these limits on the number of reads between two of them.
INTERVAL_MIN = 4
INTERVAL_MAX = 100
# This is the interval if all ranks must have the same.
COLLECTIVE_INTERVAL = 16


class ReaderPosition(msgspec.Struct, frozen=True, kw_only=True):
    """A bookmark with the reads that have followed it. This is a stored format."""

    bookmark: ReaderBookmark
    # The states of the generators and samplers before each of these reads, and after the last.
    reads: list[Inputs]
    current: Inputs
    # A seek returns the batches from this index on.
    index: int

    def without_reads(self) -> ReaderBookmark:
        """Return a bookmark at `index`. It serves only to be converted to other batches."""
        bookmark = self.bookmark
        first = bookmark.first or bookmark.current
        return msgspec.structs.replace(
            bookmark, index=self.index, first=first, current=self.current
        )


class PositionTracker:
    """Reads from a reader, and can name its position up to `look_back` reads ago."""

    def __init__(self, reader: LoaderReader, look_back: int = 0) -> None:
        self.reader = reader
        self._look_back = look_back
        self._bookmarks: collections.deque[ReaderBookmark] = collections.deque()
        # The inputs before each read since the oldest bookmark.
        self._reads: list[Inputs] = []
        # The next bookmark is taken at this index.
        self._due = 0

    def read(self) -> Any:
        """Return the next batch, or END."""
        reader = self.reader
        if not self._look_back and not reader.needs_checksum:
            self._bookmarks.clear()
            return reader.read()
        if reader.index < self._due:
            inputs = reader.parts.get()
            batch = reader.read()
            self._reads.append(inputs)
            return batch

        began_at = time.monotonic()
        bookmark = reader.bookmark()
        cost_s = time.monotonic() - began_at
        batch = reader.read()
        self._reads.append(bookmark.current)
        if batch is END and self._bookmarks:
            return batch
        if reader.needs_checksum:
            began_at = time.monotonic()
            bookmark.checksum = checksum_of([batch])
            self._due = bookmark.index + self._interval(cost_s + time.monotonic() - began_at)
        self._keep(bookmark)
        return batch

    def position(self, index: int | None = None) -> ReaderPosition:
        """Return the position from which `seek` returns the batches from `index` on."""
        index = self.reader.index if index is None else index
        current = self.reader.parts.get()
        if not self._bookmarks or (index == self.reader.index and not self.reader.needs_checksum):
            return ReaderPosition(
                bookmark=self.reader.bookmark(), reads=[], current=current, index=index
            )
        bookmark = next(it for it in reversed(self._bookmarks) if it.index <= index)
        reads = self._reads[bookmark.index - self._bookmarks[0].index :]
        return ReaderPosition(bookmark=bookmark, reads=reads, current=current, index=index)

    def seek(self, position: ReaderPosition) -> list[Any]:
        """Restore the reader's position, and return the batches read from `position.index` on."""
        reader = self.reader
        if reader.must_convert(position.bookmark):
            # The reads after the bookmark cannot be repeated with other batches.
            reader.seek(position.without_reads())
            self._bookmarks.clear()
            self._reads = []
            self._due = 0
            return []
        reader.seek(position.bookmark)
        batches = []
        for inputs in position.reads:
            # The seek may have loaded the first batch already.
            if reader.index > position.bookmark.index:
                reader.parts.set(inputs)
            batch = reader.read()
            if reader.index > position.index:
                batches.append(batch)
        reader.parts.set(position.current)
        self._bookmarks = collections.deque([position.bookmark] if position.reads else [])
        self._reads = list(position.reads)
        self._due = 0
        return batches

    def _interval(self, cost_s: float) -> int:
        if self.reader.is_collective:
            return COLLECTIVE_INTERVAL
        return min(max(int(cost_s / COST_PER_READ_S), INTERVAL_MIN), INTERVAL_MAX)

    def _keep(self, bookmark: ReaderBookmark) -> None:
        """Add a bookmark, and drop the bookmarks and reads that `look_back` no longer needs."""
        bookmarks = self._bookmarks
        bookmarks.append(bookmark)
        while len(bookmarks) > 1 and bookmarks[1].index <= self.reader.index - self._look_back:
            bookmarks.popleft()
        self._reads = self._reads[bookmarks[0].index - self.reader.index :]
