"""The page that a worker writes and its agent reads: what is where.

Every fact is one aligned 64-bit word, stored and loaded in one piece, so no reader ever sees half of it, and no lock or
sequence is needed. A section's word says both whether it is open and since when: `nanoseconds << 1 | is_open`. A row
belongs to one name on one thread, and its name is written before the row is counted.

    words 0..63: header | ROWS_MAX rows of 16 words | from STACKS_OFFSET on: stacks

Times are nanoseconds of the monotonic clock, which all processes of a host share.
"""

import contextlib
import faulthandler
import functools
import mmap
import os
import signal

from everstep.settings.worker_environment import monitor_paths

# Real-time, so that no script or scheduler means anything by it; glibc keeps the first two for itself.
STACKS_SIGNAL = signal.SIGRTMIN + 6
STACKS_OFFSET = 65536  # of the page's file: a multiple of every page size of the kernel
MAGIC = 0x3330455041475645  # "EVGAPE03"
# Words of the header.
W_MAGIC, W_PID, W_ROWS, W_FLAGS = 0, 1, 2, 3
W_BEAT, W_BEAT_COUNT, W_BEAT_LONGEST = 4, 5, 6
W_OUT_COUNT, W_OUT_LONGEST = 8, 9
W_FACTOR = 13  # the agent's safety factor, in millionths
# it runs a restartable function that ends within so long; the agent asks for that
W_ENDS_MS, W_ASKED = 14, 15
FACTOR_UNIT = 1_000_000
FLAG_OVER = 1  # watch me no more

ROWS = 64
ROW_WORDS = 16
ROWS_MAX = 508
# So many rows have a section's name. Each of the next ones stands for all further sections of one
# thread. The very last row is never counted, and takes what nobody is to read.
NAMES_MAX = 500
# Words of a row.
R_SECTION, R_THREAD, R_FLAGS, R_COUNT, R_LONGEST, R_NAME_BYTES, R_NAME = 0, 1, 2, 3, 4, 5, 6
# warm: this process has had the first ones
FLAG_WAITS, FLAG_MIXED, FLAG_WARM, FLAG_JUDGED = 1, 2, 4, 8
NAME_BYTES_MAX = 8 * (ROW_WORDS - R_NAME)

WORDS = ROWS + ROWS_MAX * ROW_WORDS
PAGE_BYTES = 8 * WORDS
assert PAGE_BYTES <= STACKS_OFFSET

Words = memoryview


def blank() -> Words:
    """One that nobody reads: so that a worker without an agent does what every worker does."""
    return memoryview(bytearray(PAGE_BYTES)).cast("Q")


def new_page(safety_factor: float = 0.0) -> tuple[int, Words]:
    """The agent's side: a file without a name that lives as long as somebody has it open, and a mapping of it."""
    fd = os.memfd_create("everstep-monitor", os.MFD_CLOEXEC)
    os.ftruncate(fd, STACKS_OFFSET)
    words = _map(fd)
    words[W_MAGIC] = MAGIC
    words[W_FACTOR] = int(safety_factor * FACTOR_UNIT)
    return fd, words


def open_page(path: str) -> Words:
    """The worker's side. Raises OSError, and ValueError for a file that is too short."""
    with open(path, "r+b") as file:
        words = _map(file.fileno())
    if words[W_MAGIC] != MAGIC:
        raise OSError(f"{path} is the page of another version's monitor")
    return words


def _map(fd: int) -> Words:
    return memoryview(mmap.mmap(fd, PAGE_BYTES)).cast("Q")


def write_name(words: Words, row: int, name: str) -> None:
    at = ROWS + row * ROW_WORDS
    data = name.encode()[:NAME_BYTES_MAX]
    padded = data.ljust(NAME_BYTES_MAX, b"\0")
    words[at + R_NAME : at + ROW_WORDS] = memoryview(padded).cast("Q")
    words[at + R_NAME_BYTES] = len(data)


def read_name(words: Words, row: int) -> str:
    at = ROWS + row * ROW_WORDS
    length = min(words[at + R_NAME_BYTES], NAME_BYTES_MAX)
    return words[at + R_NAME : at + ROW_WORDS].tobytes()[:length].decode(errors="replace")


@functools.cache  # once
def show_stacks_on_request() -> None:
    """All threads' stacks, whenever STACKS_SIGNAL comes. Where there is no monitor, or it is gone, nothing.

    The agent's own starter calls this before the script's first line, for a hang in an import; else beats.py does.
    """
    paths = monitor_paths()
    if paths is None:
        return
    # Without it a hang shows no stacks, and is ended all the same.
    with contextlib.suppress(OSError, ValueError, RuntimeError):
        # what comes before is the page
        fd = os.open(paths[0], os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        faulthandler.register(STACKS_SIGNAL, file=fd, all_threads=True, chain=False)
