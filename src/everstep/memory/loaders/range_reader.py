"""Reads the numbers of `memory.steps()`, with the methods of a loader's reader.

So one implementation of the loop serves ranges and loaders. An in-memory checkpoint stores the
`bookmark()`, and a restarted worker passes it to `resume`.
"""

from typing import Any

from everstep.memory.loaders.reader_bookmark import END, ReaderBookmark


class RangeReader:
    """Reads the numbers of `memory.steps()`."""

    sources: tuple[object, ...] = ()

    def __init__(self, numbers: range) -> None:
        self.stop = numbers.stop
        self.index = numbers.start

    def open(self) -> None: ...

    def read(self) -> Any:
        self.index += 1
        return self.index - 1 if self.index <= self.stop else END

    def bookmark(self) -> ReaderBookmark:
        return ReaderBookmark(index=self.index, stop=self.stop)

    def resume(self, bookmark: ReaderBookmark) -> Any:
        self.index = bookmark.index
        return self.read()
