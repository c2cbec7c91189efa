"""Lets the agent and its workers share a terminal, without writing into each other's lines.

Each worker's stream is a *writer*. The terminal's last row belongs to the writer that has left it
unfinished. That row is a *bar* if it has had a carriage return, by which progress bars redraw
themselves. To make way for another line, a bar is erased, and drawn again below that line. Any
other unfinished row is ended with a newline.
"""

import contextlib
import logging
import os
import re
import threading

from everstep.logs import LINE_START, TextFormatter, for_stream

# An unfinished row is held back, and remembered, only up to this length.
ROW_BYTES_MAX = 1 << 16
# This also erases the rows below the cursor, where nested bars are.
ERASE_BAR = b"\r\x1b[J"
PDB_PROMPT = b"(Pdb) "

_OWN_LINE = re.compile(b"(" + re.escape(LINE_START.encode()) + b"[^\n]*\n)")
_PIECE = re.compile(rb"\r|\n|[^\r\n]+")
_ESCAPE = re.compile(rb"\x1b\[[\d;?]*[A-Za-z]")
# This matches the escape sequences that set no colour, such as those that move the cursor.
_MOVEMENT = re.compile(rb"\x1b\[[\d;?]*[A-Za-ln-z]")

# A large write is not atomic, so the threads take turns at the console.
_lock = threading.RLock()
# The writer that has the last row of each terminal, by the terminal's device number.
_row_owners: dict[int, TerminalWriter] = {}


class TerminalWriter:
    """Shows one stream on the terminal `fd`, with `prefix` before each line and each bar."""

    def __init__(self, fd: int, prefix: bytes = b"") -> None:
        self._fd = fd
        self._prefix = prefix
        # What this writer has shown of its unfinished row, with the prefix.
        self._row = b""
        self._is_bar = False
        self._is_at_left_edge = True
        # This text waits for the end of its line.
        self._held = b""

    def write(self, data: bytes) -> None:
        """Show these bytes. Everstep's own lines name their group, and so get no prefix."""
        for part in _OWN_LINE.split(data):
            if _OWN_LINE.fullmatch(part):
                TerminalWriter(self._fd)._show(part)
            elif part:
                self._show(part)

    def close(self) -> None:
        """End the unfinished row, so that it stays on the screen."""
        with _lock:
            if self._held or self._has_open_row():
                self._show(b"\n")

    def _show(self, data: bytes) -> None:
        with _lock:
            row_before = self._redrawn()
            shown = self._advance(data)
            if not shown:
                return
            device = os.fstat(self._fd).st_rdev
            owner = _row_owners.pop(device, None)
            # Take the last row over, and draw what this writer had shown of its own row again.
            if owner is not self:
                making_way = b"" if owner is None else owner._make_way()
                shown = making_way + row_before + shown
            if self._has_open_row():
                _row_owners[device] = self
            elif owner is not None and owner._has_open_row():
                # This writer has left no unfinished row, so the erased bar returns below its
                # output.
                shown += owner._redrawn()
                _row_owners[device] = owner
            write_console(self._fd, shown)

    def _advance(self, data: bytes) -> bytes:
        """Return `data` with its prefixes, and note what it leaves in the last row."""
        pieces = _PIECE.findall(self._held + data)
        self._held = b""
        shown = []
        for number, piece in enumerate(pieces, 1):
            if piece == b"\n":
                shown.append(piece if self._row else self._prefix + piece)
                self._begin_row()
            elif piece == b"\r":
                shown.append(piece)
                self._is_bar = True
                self._is_at_left_edge = True
            elif number == len(pieces) and self._should_hold(piece):
                self._held = piece
            elif self._is_at_left_edge:
                self._is_at_left_edge = False
                self._row = self._prefix + piece
                shown.append(self._row)
            else:
                self._row = (self._row + piece)[-ROW_BYTES_MAX:]
                shown.append(piece)
        return b"".join(shown)

    def _should_hold(self, text: bytes) -> bool:
        """Return whether this unfinished line should wait for its newline before it is shown."""
        # Without a prefix all text passes at once, so that any prompt appears.
        if not self._prefix or self._is_bar or len(text) > ROW_BYTES_MAX:
            return False
        # No newline follows pdb's prompt, or the echo of the keys that are typed behind it.
        return PDB_PROMPT not in self._row + text

    def _begin_row(self) -> None:
        self._row = b""
        self._is_bar = False
        self._is_at_left_edge = True

    def _has_open_row(self) -> bool:
        return bool(_ESCAPE.sub(b"", self._row))

    def _make_way(self) -> bytes:
        """Return the bytes that give another writer an empty row."""
        if self._is_bar:
            return ERASE_BAR
        self._begin_row()
        return b"\n"

    def _redrawn(self) -> bytes:
        """Return the bytes that draw the unfinished row again, and put the cursor where it was."""
        if not self._has_open_row():
            return b""
        return _MOVEMENT.sub(b"", self._row) + (b"\r" if self._is_at_left_edge else b"")


class TerminalHandler(logging.Handler):
    """Shows the agent's log on the terminal `fd`, above any bar."""

    def __init__(self, fd: int) -> None:
        super().__init__()
        self.formatter = TextFormatter()
        self._fd = fd

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = for_stream(self.format(record), is_terminal=True) + "\n"
            TerminalWriter(self._fd).write(text.encode(errors="backslashreplace"))
        except Exception:
            # As in every handler, a record that cannot be shown must not end its caller.
            self.handleError(record)


def write_console(fd: int, data: bytes) -> None:
    """Write to the agent's stdout or stderr. Training continues even if the reader has gone."""
    with _lock, contextlib.suppress(OSError):
        while data:
            data = data[os.write(fd, data) :]
