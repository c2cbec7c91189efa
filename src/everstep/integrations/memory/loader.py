"""Wraps a trainer's training loader, so that in-memory checkpoints can include its position.

The trainer gets a TrackedLoader, whose iterator is a Pass: one iteration over the loader, usually
an epoch. steps.py saves its `position`, and returns there with `seek` after a restart. A
LoaderReader does the reading for each kind of loader, and returns END after the last batch.
"""

import collections
from collections.abc import Iterator
from typing import Any

from everstep.memory.loaders.position_tracker import PositionTracker, ReaderPosition
from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.reader_bookmark import END
from everstep.memory.skipping.feed import Feed


class Pass:
    """Replaces `iter(loader)` with an iterator whose position can be saved and restored.

    `read_ahead` is the number of batches that the trainer fetches before it trains on them.
    Lightning fetches one if a loader has no length. While a resume is pending, a new pass is left
    unopened, since `seek` opens it with the checkpoint's random state.

    With a `feed`, the pass drops the batches that are skipped. An adapter that must count those sets
    `drops_skipped` to False, and calls `take` for each batch.
    """

    def __init__(self, reader: LoaderReader, read_ahead: int, feed: Feed | None = None) -> None:
        self.reader = reader
        self._feed = feed
        self.drops_skipped = True
        self._read_ahead = read_ahead
        self._tracker = PositionTracker(reader, look_back=read_ahead)
        self._is_open = False
        # After a seek, these are the batches that the trainer had read ahead.
        self._waiting: collections.deque[Any] = collections.deque()

    def open(self) -> None:
        self.reader.open()
        self._is_open = True

    def position(self) -> ReaderPosition:
        """Return the position of the first batch that has not been trained on."""
        return self._tracker.position(self.reader.index - self._read_ahead)

    def seek(self, position: ReaderPosition) -> None:
        self._waiting.extend(self._tracker.seek(position))
        self._is_open = True

    def take(self) -> bool:
        """Return False if the batch that the trainer has just got must be dropped."""
        index = self.reader.index - self._read_ahead - 1
        return self._feed is None or self._feed.take(self.reader, index)

    @property
    def is_latest_skipped(self) -> bool:
        return self.reader.layout.is_in_hole(self.reader.index - self._read_ahead - 1)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if not self._is_open:
            self.open()
        while True:
            batch = self._waiting.popleft() if self._waiting else self._tracker.read()
            if batch is END:
                raise StopIteration
            if not self.drops_skipped or self.take():
                return batch
