"""Reads the numbers of `memory.steps()`, with the methods of a loader's reader.

So one implementation of the loop serves ranges and loaders. An in-memory checkpoint stores the
`bookmark()`, and a restarted worker passes it to `resume`.
"""

from typing import Any

from everstep.memory.loaders.reader_bookmark import END, ReaderBookmark


class RangeReader:
    """Reads the numbers of `memory.steps()`."""

    # These are the objects that a reader restores itself, such as its loader. A range has none.
    sources: tuple[object, ...] = ()

    def __init__(self, numbers: range) -> None:
        self.stop = numbers.stop
        self.index = numbers.start

    def open(self) -> None: ...

    def read(self) -> Any:
        self.index += 1
        return self.index - 1 if self.index <= self.stop else END

    def bookmark(self) -> ReaderBookmark:
        # outermost_loop.py compares `stop` with that of the resumed script.
        return ReaderBookmark(index=self.index, stop=self.stop)

    def resume(self, bookmark: ReaderBookmark) -> Any:
        """Go to the bookmark, and return the number there, or END."""
        self.index = bookmark.index
        return self.read()
