"""Copies a worker's stdout or stderr to its log file and to the console, on a thread of the agent.

worker_logs.py decides where each stream goes, and makes an OutputStream for each one that passes
through the agent. An OutputStream also keeps the worker's last words.

A stream with a log file comes through a pipe. A stream for the console alone comes through a
pseudo-terminal, and its LogFile is /dev/null. If the console is no terminal, such a stream does not
pass through the agent.
"""

import contextlib
import logging
import os
import re
import threading
from typing import NamedTuple

LAST_WORDS_CHARS_MAX = 4000
CHUNK_BYTES = 1 << 16
# A line that grows longer than this is shown in several pieces.
LINE_BYTES_MAX = 1 << 16
# This matches what a terminal does not show as text: overwritten progress bars, and colour codes.
INVISIBLE_TEXT = re.compile(r"^.*\r(?=[^\r\n])|\x1b\[[\d;?]*[A-Za-z]", re.MULTILINE)
NOT_OPEN = -1

log = logging.getLogger("everstep.launcher")


class LogFile:
    """A log file whose errors do not end the job. It warns once, and then drops all output."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._fd = NOT_OPEN
        try:
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o666)
        except OSError as error:
            self._fail(error)

    def write(self, data: bytes) -> None:
        try:
            while data and self._fd != NOT_OPEN:
                data = data[os.write(self._fd, data) :]
        except OSError as error:
            self._fail(error)

    def close(self) -> None:
        if self._fd != NOT_OPEN:
            os.close(self._fd)
            self._fd = NOT_OPEN

    def _fail(self, error: OSError) -> None:
        log.warning("log file given up, training goes on: %s: %s", self.path, error.strerror)
        self.close()


class LineFilter(NamedTuple):
    """Lines of `--tee` output that contain one of `words` are also copied to `file`."""

    file: LogFile
    words: tuple[bytes, ...]


class OutputStream(threading.Thread):
    """A thread that copies one of a worker's streams to its file, and perhaps to the console."""

    def __init__(
        self,
        fd: int,
        file: LogFile,
        console: int | None,
        prefix: bytes,
        line_filter: LineFilter | None,
    ) -> None:
        super().__init__(name="everstep-logs", daemon=True)
        self._fd = fd
        self._file = file
        # Where the output goes. `output_tail` (started_worker.py) puts this above the tail.
        self.destination = "the console" if file.path == os.devnull else file.path
        self._console = console
        self._prefix = prefix
        self._filter = line_filter
        self._unfinished_line = b""
        self._is_terminal = console is not None and os.isatty(console)
        self._tail = b""

    def tail(self) -> str:
        """Return the end of the output as a terminal shows it, but without colours.

        Any thread may call this.
        """
        return INVISIBLE_TEXT.sub("", self._tail.decode(errors="replace")).strip()

    def run(self) -> None:
        """Copy the output until every process has closed the other end."""
        while chunk := self._read():
            self._tail = (self._tail + chunk)[-LAST_WORDS_CHARS_MAX:]
            self._file.write(chunk)
            if self._console is not None or self._filter is not None:
                self._show(chunk)
        if self._unfinished_line:
            self._show(b"\n")
        self._file.close()
        os.close(self._fd)

    def _read(self) -> bytes:
        try:
            return os.read(self._fd, CHUNK_BYTES)
        except OSError:
            # Reading a pseudo-terminal fails, instead of returning b"", once its other end closes.
            return b""

    def _show(self, chunk: bytes) -> None:
        """Pass a chunk on to the console and the filter, with the prefix before each line."""
        if not self._prefix and self._filter is None and self._console is not None:
            # The bytes pass unchanged, so colours, progress bars and debuggers work as usual.
            _write_console(self._console, chunk)
            return
        lines = (self._unfinished_line + chunk).splitlines(keepends=True)
        self._unfinished_line = b""
        # A last line without a newline waits for the next chunk. That includes a line that ends in
        # a carriage return, which may be the first half of a CRLF.
        if lines and not lines[-1].endswith(b"\n") and len(lines[-1]) <= LINE_BYTES_MAX:
            self._unfinished_line = lines.pop()
        shown = [self._prefix + line.rstrip(b"\r\n") + self._line_ending(line) for line in lines]
        if self._console is not None and shown:
            _write_console(self._console, b"".join(shown))
        if self._filter is not None:
            file, words = self._filter
            matching = [
                prefixed
                for line, prefixed in zip(lines, shown, strict=True)
                if any(word in line for word in words)
            ]
            file.write(b"".join(matching))

    def _line_ending(self, line: bytes) -> bytes:
        """Return the line's ending. On a terminal a carriage return is kept, for progress bars."""
        return b"\r" if self._is_terminal and line.endswith(b"\r") else b"\n"


# A large write is not atomic, so the streams take turns at the console.
_console_lock = threading.Lock()


def _write_console(fd: int, data: bytes) -> None:
    # Training goes on even if the console's reader has gone.
    with _console_lock, contextlib.suppress(OSError):
        while data:
            data = data[os.write(fd, data) :]
