"""Reads the numbers of `memory.steps()`, so that one loop serves both ranges and loaders."""

from typing import Any

from everstep.memory.loaders.context import Context, Seek
from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.reader_bookmark import END, ReaderBookmark
from everstep.state.batch_checksum import UNKNOWN


class RangeReader(LoaderReader):
    """A reader without batches. Its `index` is the range's next number."""

    stop: int
    has_batches = False

    def __init__(self, numbers: range, context: Context) -> None:
        super().__init__(numbers, context, Seek.COUNT)
        self.sources = ()
        self.stop = numbers.stop
        self.index = numbers.start

    def open(self) -> None:
        pass

    def read(self) -> Any:
        self.index += 1
        return self.index - 1 if self.index <= self.stop else END

    def bookmark(self) -> ReaderBookmark:
        # outermost_loop.py compares `stop` with that of the resumed script.
        return ReaderBookmark(index=self.index, stop=self.stop)

    def seek(self, bookmark: ReaderBookmark) -> None:
        self.index = bookmark.index

    def checksum(self, _item: object, /) -> int:
        return UNKNOWN
