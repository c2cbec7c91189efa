"""Copies a worker's stdout or stderr to its log file and to the console, on a thread of the agent.

worker_logs.py decides where each stream goes, and makes an OutputStream for each one that passes
through the agent. An OutputStream also keeps the end of the output, for failure reports.

A stream with a log file comes through a pipe. A stream for the console alone comes through a
pseudo-terminal, and its LogFile is /dev/null. If the console is not a terminal, such a stream does
not pass through the agent.
"""

import contextlib
import fcntl
import logging
import os
import re
import struct
import termios
import threading
from typing import NamedTuple

from everstep.launcher.workers.terminal import TerminalWriter, write_console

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
        log.warning(
            "log file no longer written, training continues: %s: %s", self.path, error.strerror
        )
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
        is_terminal = console is not None and os.isatty(console)
        self._terminal = TerminalWriter(console, prefix) if console and is_terminal else None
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
            if self._terminal is not None:
                # The user may have resized the window.
                self.fit_to_terminal()
                self._terminal.write(chunk)
            self._pass_lines(chunk)
        if self._unfinished_line:
            self._pass_lines(b"\n")
        if self._terminal is not None:
            self._terminal.close()
        self._file.close()
        os.close(self._fd)

    def fit_to_terminal(self) -> None:
        """Give a pseudo-terminal the console's size, less the columns that the prefix takes."""
        if self._console is None:
            return
        # A pipe has no size, and neither has a terminal that was closed.
        with contextlib.suppress(OSError):
            columns, rows = os.get_terminal_size(self._console)
            size = struct.pack("4H", rows, self.columns_left_of(columns), 0, 0)
            fcntl.ioctl(self._fd, termios.TIOCSWINSZ, size)

    def columns_left_of(self, columns: int) -> int:
        """Return how many of a terminal's columns remain for the worker after the prefix."""
        taken = 0 if self._terminal is None else len(self._prefix)
        return columns - taken if columns > taken else columns

    def _read(self) -> bytes:
        try:
            return os.read(self._fd, CHUNK_BYTES)
        except OSError:
            # Reading a pseudo-terminal fails, instead of returning b"", once its other end closes.
            return b""

    def _pass_lines(self, chunk: bytes) -> None:
        """Pass whole lines, with the prefix, to the filter and to a non-terminal console."""
        console = self._console if self._terminal is None else None
        if console is None and self._filter is None:
            return
        lines = (self._unfinished_line + chunk).splitlines(keepends=True)
        self._unfinished_line = b""
        # A last line without a newline waits for the next chunk. That includes a line that ends in
        # a carriage return, which may be the first half of a CRLF.
        if lines and not lines[-1].endswith(b"\n") and len(lines[-1]) <= LINE_BYTES_MAX:
            self._unfinished_line = lines.pop()
        shown = [self._prefix + line.rstrip(b"\r\n") + b"\n" for line in lines]
        if console is not None and shown:
            write_console(console, b"".join(shown))
        if self._filter is not None:
            file, words = self._filter
            matching = [
                prefixed
                for line, prefixed in zip(lines, shown, strict=True)
                if any(word in line for word in words)
            ]
            file.write(b"".join(matching))
