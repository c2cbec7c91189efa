"""A shuffle for streams of `datasets` that has the library's order, and resumes in that order.

The library's own state lacks the shuffle buffer, so its stream continues in another order. Reading
the stream again from its start would take hours in a long epoch.

The order depends only on the seed and on the number of rows. So the library's shuffle is run again
from its beginning, over placeholders in place of the rows that have left the buffer. That reads
nothing. Real rows are read from a *mark*: a state of the source from before the oldest row that is
still in the buffer. That is a few buffers back.

Importing this file imports `datasets`.
"""

import collections
import dataclasses
import importlib
import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any

from everstep.state.datasets_nodes import is_node_of

_LibraryShuffle: Any = importlib.import_module(
    "datasets.iterable_dataset"
).BufferShuffledExamplesIterable
_arrow = importlib.import_module("pyarrow")

# While a table is in the shuffle, this column has the number of each row's mark.
_MARK_COLUMN = "===EVERSTEP MARK==="
_PLACEHOLDER = -1
# The library puts this node below a shuffle. It takes rows from several inputs in turn.
_INTERLEAVED_FILES = "InterleavedShardsExamplesIterable"
_BEYOND_LAST_FILE = 1 << 30


@dataclasses.dataclass
class _Mark:
    # The source's state and `Marks.lengths` at this place, as JSON. The library copies a
    # state for each row, which costs nothing for a text.
    content: str
    # How many rows have been read between this mark and the next, and how many of those have left.
    read: int = 0
    emitted: int = 0


class Marks:
    """Follows the rows through one pass of a shuffle, and keeps its state up to date."""

    def __init__(
        self,
        source: Any,
        state: dict[str, Any],
        buffer_size: int,
        on_mark: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_mark = on_mark
        self.rows_read = 0
        self._source = source
        self._state = state
        self._buffer_size = buffer_size
        # The source has yielded so many items with so many rows each: [[items, rows], ...].
        self.lengths: list[list[int]] = []
        self._marks: collections.deque[_Mark] = collections.deque()
        self._oldest_number = 0
        self._emitted = 0
        if state["mark"] is not None:
            source_state, self.lengths = json.loads(state["mark"])
            if is_node_of(source, _INTERLEAVED_FILES):
                _skip_exhausted_inputs(source_state)
            source.load_state_dict(source_state)

    def numbered(
        self, items: Iterator[Any], rows_of: Callable[[Any], int]
    ) -> Iterator[tuple[int, Any, Any]]:
        """Yield each of the source's keys and items, after the number of its mark."""
        while True:
            if not self._marks or self._marks[-1].read >= self._buffer_size:
                self._marks.append(_Mark(json.dumps([self._source.state_dict(), self.lengths])))
                self._on_mark()
            try:
                key, item = next(items)
            except StopIteration:
                return
            rows = rows_of(item)
            self._marks[-1].read += rows
            self.rows_read += rows
            if not self.lengths or self.lengths[-1][1] != rows:
                self.lengths.append([0, rows])
            self.lengths[-1][0] += 1
            yield self._oldest_number + len(self._marks) - 1, key, item

    def note_emitted(self, number: int, rows: int) -> None:
        self._emitted += rows
        if number != _PLACEHOLDER:
            self._marks[number - self._oldest_number].emitted += rows

    def is_new(self) -> bool:
        """Return False for rows that were yielded before the resume. Otherwise update the state."""
        if self._emitted <= self._state["emitted"]:
            return False
        while len(self._marks) > 1 and self._marks[0].emitted == self._marks[0].read:
            self._marks.popleft()
            self._oldest_number += 1
        self._state["emitted"] = self._emitted
        self._state["mark"] = self._marks[0].content
        return True


def _skip_exhausted_inputs(state: dict[str, Any]) -> None:
    """Keep the library from reading the last file of each input from which it takes no more rows."""
    pairs = zip(state["previous_states"], state["is_exhausted"], strict=True)
    values = [of_input for of_input, is_exhausted in pairs if is_exhausted]
    # The loop also visits what it appends.
    for value in values:
        if isinstance(value, dict):
            if "shard_idx" in value:
                value["shard_idx"] = _BEYOND_LAST_FILE
            values += value.values()


class _Feed:
    """Stands for the source of the library's shuffle, and yields the given rows or tables."""

    def __init__(self, items: Iterator[Any]) -> None:
        self._items = items

    def __iter__(self) -> Iterator[Any]:
        return self._items

    def iter_arrow(self) -> Iterator[Any]:
        return self._items


class ResumableShuffle(_LibraryShuffle):  # type: ignore[misc]
    def _init_state_dict(self) -> dict[str, Any]:
        self.ex_iterable._init_state_dict()
        self._state_dict = {"emitted": 0, "mark": None}
        return self._state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        self._init_state_dict().update(state_dict)
        return self._state_dict

    def _marks(self) -> Marks:
        state = self._state_dict or self._init_state_dict()
        return Marks(self.ex_iterable, state, self.buffer_size)

    def _shuffle_of(self, items: Iterator[Any]) -> Any:
        return _LibraryShuffle(_Feed(items), self.buffer_size, self.generator)

    def __iter__(self) -> Iterator[Any]:
        yield from self._rows(self._marks())

    def _iter_arrow(self) -> Iterator[Any]:
        yield from self._tables(self._marks())

    # A placeholder is among the new rows only if the script has edited its stream since the save.

    def _rows(self, marks: Marks) -> Iterator[Any]:
        past = sum(items for items, _ in marks.lengths)
        placeholders = itertools.repeat((_PLACEHOLDER, None, None), past)
        rows = marks.numbered(iter(self.ex_iterable), lambda _: 1)
        for number, key, row in self._shuffle_of(itertools.chain(placeholders, rows)):
            marks.note_emitted(number, 1)
            if marks.is_new() and number != _PLACEHOLDER:
                yield key, row

    def _tables(self, marks: Marks) -> Iterator[Any]:
        for key, table in self._shuffle_of(self._marked_tables(marks))._iter_arrow():
            numbers = table[_MARK_COLUMN].to_numpy()
            for number, rows in collections.Counter(numbers.tolist()).items():
                marks.note_emitted(number, rows)
            if marks.is_new():
                is_real = numbers != _PLACEHOLDER
                real = table if is_real.all() else table.filter(is_real)
                yield key, real.drop([_MARK_COLUMN])

    def _marked_tables(self, marks: Marks) -> Iterator[Any]:
        past = [tuple(each) for each in marks.lengths]
        for number, key, table in marks.numbered(iter(self.ex_iterable.iter_arrow()), len):
            # The placeholders need the first real table's schema.
            for items, rows in past:
                nulls = [_arrow.nulls(rows, field.type) for field in table.schema]
                empty = _arrow.Table.from_arrays(nulls, schema=table.schema)
                yield from itertools.repeat((key, _marked(empty, _PLACEHOLDER)), items)
            past = []
            yield key, _marked(table, number)

    # The library makes a new shuffle for each epoch and each worker, which must be resumable too.

    def _like(self, shuffle: Any) -> ResumableShuffle:
        return resumable(shuffle)

    def shift_rngs(self, *args: Any, **kwargs: Any) -> Any:
        return self._like(super().shift_rngs(*args, **kwargs))

    def shuffle_data_sources(self, *args: Any, **kwargs: Any) -> Any:
        return self._like(super().shuffle_data_sources(*args, **kwargs))

    def shard_data_sources(self, *args: Any, **kwargs: Any) -> Any:
        return self._like(super().shard_data_sources(*args, **kwargs))


def resumable(shuffle: Any) -> ResumableShuffle:
    return ResumableShuffle(shuffle.ex_iterable, shuffle.buffer_size, shuffle.generator)


def _marked(table: Any, number: int) -> Any:
    return table.append_column(_MARK_COLUMN, _arrow.repeat(number, len(table)))
