"""Shows on stderr how far a long read or write has come."""

import sys
import threading
import time

from everstep.core.status.explanation import size_text

# A terminal gets one line that is rewritten. A log gets a new line, and therefore fewer of them.
_TERMINAL_INTERVAL_S = 0.2
_LOG_INTERVAL_S = 10.0
_CLEAR_LINE = "\r\x1b[K"


class Progress:
    """Counts the bytes of one activity. Use it in a `with` block. Any thread may call `add`."""

    def __init__(self, activity: str, total_bytes: int = 0) -> None:
        self.activity = activity
        self.done_bytes = 0
        self._total_bytes = total_bytes
        self._is_terminal = sys.stderr.isatty()
        self._interval_s = _TERMINAL_INTERVAL_S if self._is_terminal else _LOG_INTERVAL_S
        self._due_at = 0.0
        self._lock = threading.Lock()

    def __enter__(self) -> Progress:
        self._due_at = time.monotonic() + self._interval_s
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_terminal:
            sys.stderr.write(_CLEAR_LINE)
            sys.stderr.flush()

    def add(self, size: int) -> None:
        with self._lock:
            self.done_bytes += size
            if time.monotonic() < self._due_at:
                return
            self._due_at = time.monotonic() + self._interval_s
            line = f"{self.activity}: {size_text(self.done_bytes)}"
            if self._total_bytes:
                line += f" of {size_text(max(self._total_bytes, self.done_bytes))}"
            sys.stderr.write(f"{_CLEAR_LINE}{line}" if self._is_terminal else f"{line}\n")
            sys.stderr.flush()
