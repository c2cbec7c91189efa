"""Finds the restored variables that may have caused an error after a resume.

A variable may describe the world, as a list of files to rotate does. A later job then gets a list
whose files an earlier one has removed, and fails at the same line in each attempt.
"""

import itertools
import os
from collections.abc import Iterator
from pathlib import PurePath
from typing import NamedTuple

from everstep.state.found.found_state import FoundState
from everstep.state.found.kinds import Kind, pairs_of
from everstep.state.found.places import Place, short_name
from everstep.state.found.record import Path, Record
from everstep.state.found.restoring import Resolver
from everstep.state.found.source import source_of

# Of each restored value, at most this many strings are kept.
STRINGS_MAX = 1000


class _Restored(NamedTuple):
    path: Path
    # The source reads the place under this key.
    key: str
    # The resume has brought these strings, which the script's own value did not have.
    strings: set[str]
    # It is a flag whose block creates a directory.
    guards_directory: bool


class Suspects:
    """Describes the places of one resume. It keeps none of their values."""

    def __init__(self, found: FoundState) -> None:
        self._found = found
        self._search = found.search
        self._own_strings: dict[Path, set[str]] = {}
        self._restored: list[_Restored] = []

    def note_own_values(self, record: Record) -> None:
        """Call this before the first load."""
        places = map(Resolver(self._search).place_of, (it.path for it in record.entries))
        self._own_strings = {it.path: self._strings_of(it.value) for it in places if it}

    def note_restored(self) -> None:
        guards = self._search.guards
        self._restored = [
            _Restored(
                it.path,
                key=_key_of(it),
                strings=self._strings_of(it.value) - self._own_strings.get(it.path, set()),
                guards_directory=type(it.value) is bool
                and guards.makes_directory(it, not it.value),
            )
            for it in self._found.restored_places()
            if not it.is_view
        ]

    def on_lines(self, lines: list[tuple[str, int]]) -> list[str]:
        """Name the restored places that these lines read, and the flags that guard a `mkdir`."""
        keys = {
            key
            for file, line in lines
            if file in self._search.script.modules
            for key, reads in source_of(file).reads.items()
            if any(it.line == line for it in reads)
        }
        places = (it for it in self._restored if it.key in keys or it.guards_directory)
        return sorted({short_name(it.path) for it in places})

    def naming_file(self, file: str) -> list[Path]:
        """Return the restored places that have this path, or its last parts."""
        return [
            it.path
            for it in self._restored
            if any(f"/{file}".endswith(f"/{each.lstrip('/')}") for each in it.strings)
        ]

    def naming_directory_of(self, file: str) -> list[Path]:
        """Also return those that have one of its directories, and the flags that guard a `mkdir`."""
        return self.naming_file(file) + [
            it.path
            for it in self._restored
            if it.guards_directory or any(file.startswith(f"{each}/") for each in it.strings)
        ]

    def _strings_of(self, value: object) -> set[str]:
        return set(itertools.islice(self._strings_in(value, 0), STRINGS_MAX))

    def _strings_in(self, value: object, depth: int) -> Iterator[str]:
        kinds = self._search.kinds
        if issubclass(type(value), str | PurePath):
            yield os.path.normpath(str(value))
        elif kinds.of(value) in (Kind.CONTAINER, Kind.OPEN) and depth < 3:
            keys = (key for key, _ in pairs_of(value) or ())
            for item in itertools.islice(
                itertools.chain(keys, kinds.items_of(value) or ()), STRINGS_MAX
            ):
                yield from self._strings_in(item, depth + 1)


def _key_of(place: Place) -> str:
    """An item is read through its container."""
    if isinstance(place.owner, dict | list):
        return place.variable if len(place.path) == 2 else f".{place.path[-2]}"
    return place.site.key
