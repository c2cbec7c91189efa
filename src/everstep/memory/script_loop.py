"""The iterator that `epochs()`, `steps()` and `enumerate()` return to the script."""

from collections.abc import Callable, Iterator
from typing import Any

from everstep.monitor.breaks import is_left_by_exit, is_left_on_purpose


class ScriptLoop[T]:
    """An iterator with the length of the whole loop, for progress bars."""

    def __init__(
        self, items: Iterator[T], whole: Any, on_leave: Callable[[bool], object] = bool
    ) -> None:
        """`on_leave` is called with False at a `break`, and with True at an exit with code 0."""
        self._items = items
        self._whole = whole
        self._on_leave = on_leave

    def __iter__(self) -> Iterator[T]:
        """Return an iterator that only the `for` statement holds.

        A `break` closes that one at once, even if a variable or a progress bar still holds the loop.
        """
        try:
            # `yield from` would close the loop too, which the script may continue.
            for item in self._items:  # noqa: UP028
                yield item
        except GeneratorExit:
            if is_left_on_purpose():
                self._on_leave(False)
            elif is_left_by_exit():
                self._on_leave(True)
            raise

    def __next__(self) -> T:
        return next(self._items)

    def __len__(self) -> int:
        return len(self._whole)
