"""Finds the file objects with which the script holds its files open.

Rows that are still in such an object's buffer belong to the file. And after a resume, the object
must write behind the restored rows. Python keeps no list of its open files, so this searches for
the object, once for each new descriptor.
"""

import contextlib
import fcntl
import gc
import io
import os
from collections.abc import Collection, Container, Iterable, Iterator

from everstep.state.inspection.script_variables import find_objects

_PLAIN_BUFFERS = (io.BufferedWriter, io.BufferedRandom, io.FileIO)


class TextFiles:
    """The text files that this process has open for writing, among the watched paths."""

    def __init__(self) -> None:
        # This has None for a descriptor that no plain text file uses.
        self._files: dict[tuple[int, str], io.TextIOWrapper | None] = {}

    def update(self, paths: Container[str]) -> None:
        """Look at the descriptors again."""
        opened = set(_descriptors_of(paths))
        known = {
            key: file
            for key, file in self._files.items()
            if key in opened and not (file and _is_closed(file))
        }
        new = opened - known.keys()
        found = _text_files_of({number for number, _ in new}) if new else {}
        self._files = known | {key: found.get(key[0]) for key in new}

    @property
    def busy(self) -> set[str]:
        """The files that are open in another way, such as an archive or a save on another thread.

        Their contents are incomplete, and their writers could not continue behind other contents.
        """
        as_text = {path for (_, path), file in self._files.items() if file}
        return {path for _, path in self._files} - as_text

    def flush(self) -> dict[str, int]:
        """Write the buffered text. Return the offset that each path's writer has reached."""
        offsets = {}
        for (number, path), file in self._files.items():
            if file is not None:
                with contextlib.suppress(OSError, ValueError):
                    file.flush()
                    offsets[path] = os.lseek(number, 0, os.SEEK_CUR)
        return offsets

    def seek_end(self, path: str) -> None:
        for (_, its_path), file in self._files.items():
            if file is not None and its_path == path:
                file.seek(0, os.SEEK_END)


def _descriptors_of(paths: Container[str]) -> Iterator[tuple[int, str]]:
    for number in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{number}")
            if path in paths and fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE:
                yield number, path


def _text_files_of(numbers: Collection[int]) -> dict[int, io.TextIOWrapper]:
    # The garbage collector takes most of a second for 10 million objects, and a loop may reopen its
    # log in each step. So the script's variables come first.
    found = _find_among(find_objects((io.TextIOWrapper,)).values(), numbers)
    return found if len(found) == len(numbers) else _find_among(gc.get_objects(), numbers)


def _find_among(objects: Iterable[object], numbers: Collection[int]) -> dict[int, io.TextIOWrapper]:
    found = {}
    for file in (it for it in objects if type(it) is io.TextIOWrapper):
        # The file may be closed, or be in memory.
        with contextlib.suppress(OSError, ValueError):
            if type(file.buffer) in _PLAIN_BUFFERS and file.fileno() in numbers:
                found[file.fileno()] = file
    return found


def _is_closed(file: io.TextIOWrapper) -> bool:
    try:
        return file.closed
    except ValueError:
        # The script has detached its buffer.
        return True
