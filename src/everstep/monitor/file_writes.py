"""Notes which files the script's setup overwrites, and which of those its loop then writes.

The *setup* is the script's code outside of a MemoryCheckpointer's loop. memory/setup_files.py saves
the files. Only this process's writes count, so a request that another process writes into a file
is never saved.
"""

import contextlib
import enum
import functools
import os
import sys
from types import ModuleType
from typing import Any

from everstep.import_hooks import after_import
from everstep.monitor.calls import listen

# A setup may write a whole dataset. Only so many of its latest files are remembered.
FILES_MAX = 10_000

# These functions open their files in native code: the module, the function and its parameter.
_WRITERS = (("torch.serialization", "save", "f"), ("safetensors.torch", "save_file", "filename"))
# A name such as /dev/stdout may lead to a regular file, which is not the script's.
_STREAMS = ("/dev/std", "/dev/fd/", "/proc/", "/sys/")


class Write(enum.IntEnum):
    """What the loop has done to a file since the last look at it."""

    NOTHING = 0
    APPENDED = 1
    REPLACED = 2


class FileWrites:
    """The record of this process. Any thread may add to it."""

    def __init__(self) -> None:
        self.is_in_loop = False
        # The real paths of the files that the setup has emptied or replaced, the oldest first.
        self.overwritten: dict[str, None] = {}
        # Those of them that a loop has written since.
        self.written: dict[str, Write] = {}

    def start(self) -> None:
        """Watch the writes from now on. Python cannot end that."""
        for module, function, parameter in _WRITERS:
            after_import(module, functools.partial(self._watch_writer, function, parameter))
        note = self._note

        # Python calls this for many other events, such as each `id()`. So it must be short.
        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event == "open":
                if arguments[2] & os.O_ACCMODE:
                    note(arguments[0], arguments[2])
            elif event == "os.rename":
                note(arguments[1], os.O_TRUNC | os.O_NOFOLLOW)

        sys.addaudithook(audit)

    def _watch_writer(self, function: str, parameter: str, module: ModuleType) -> None:
        # The script may have a module of its own with this name.
        with contextlib.suppress(AttributeError):
            listen(getattr(module, function), lambda it: self._note(it.get(parameter), os.O_TRUNC))

    def _note(self, file: object, flags: int) -> None:
        """Note that the process is about to write a file, which it opens with these flags."""
        if not isinstance(file, str | bytes | os.PathLike):
            return
        # A bad path must fail in the script's own call.
        with contextlib.suppress(OSError, ValueError, TypeError):
            path = os.fsdecode(file)
            if path.startswith(_STREAMS) or "__pycache__" in path:
                return
            folder, name = os.path.split(path)
            path = os.path.join(os.path.realpath(folder), name)
            if not flags & os.O_NOFOLLOW:
                path = os.path.realpath(path)
            if self.is_in_loop or not flags & os.O_TRUNC:
                self._note_later_write(path, flags)
                return
            self.written.pop(path, None)
            self.overwritten[path] = None
            if len(self.overwritten) > FILES_MAX:
                # Another thread may be doing the same.
                with contextlib.suppress(KeyError, RuntimeError):
                    del self.overwritten[next(iter(self.overwritten))]

    def _note_later_write(self, path: str, flags: int) -> None:
        if path in self.written or (self.is_in_loop and path in self.overwritten):
            write = Write.APPENDED if flags & os.O_APPEND else Write.REPLACED
            self.written[path] = max(write, self.written.get(path, Write.NOTHING))


WRITES = FileWrites()
