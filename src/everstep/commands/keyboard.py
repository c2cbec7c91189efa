"""Reads single keys from the terminal, for `everstep top`."""

import contextlib
import os
import select
import termios
import time
import tty
from collections.abc import Callable, Iterator

STDIN_FD = 0
READ_BYTES_MAX = 1024


@contextlib.contextmanager
def single_keys() -> Iterator[Callable[[float], bytes]]:
    """Yield a function that waits up to so many seconds for keys, and returns them.

    Within the block the terminal neither echoes keys nor waits for Enter. Ctrl-C still works.
    """
    if not _owns_terminal():
        yield _wait_without_keys
        return
    before = termios.tcgetattr(STDIN_FD)
    try:
        tty.setcbreak(STDIN_FD, termios.TCSANOW)
        yield _wait_for_keys
    finally:
        # The terminal may have been closed.
        with contextlib.suppress(termios.error):
            termios.tcsetattr(STDIN_FD, termios.TCSANOW, before)


def _owns_terminal() -> bool:
    """Return False without a terminal, and in the background, where using it stops the process."""
    try:
        return os.tcgetpgrp(STDIN_FD) == os.getpgrp()
    except OSError:
        # Job control applies only to a process's controlling terminal.
        return os.isatty(STDIN_FD)


def _wait_for_keys(timeout_s: float) -> bytes:
    readable, _, _ = select.select([STDIN_FD], [], [], timeout_s)
    if not readable:
        return b""
    # A terminal that was closed is always readable, and gives nothing.
    return os.read(STDIN_FD, READ_BYTES_MAX) or _wait_without_keys(timeout_s)


def _wait_without_keys(timeout_s: float) -> bytes:
    time.sleep(timeout_s)
    return b""
