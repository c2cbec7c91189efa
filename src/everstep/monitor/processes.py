"""What /proc says of a rank's process and of those that it started; and their Python stacks.

faulthandler writes these, in a signal handler: C code, which needs no GIL. The rank's process and its forked children
(DataLoader workers) write into the file behind the page. When a dump has ended the kernel says: something was written,
the signal waits no more, and no thread blocks it that did not before.
"""

import contextlib
import os
import signal
import time
from collections.abc import Sequence

import msgspec

from everstep.monitor.page import STACKS_OFFSET, STACKS_SIGNAL

LOOK_S = 0.001
# longer, for a process that would show its stacks, if only it were given a processor
STARVED_S = 0.8
CHILDREN_MAX = 16
TEXT_BYTES_MAX = 1 << 20
GONE = ("", "Z", "X")
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class Process(msgspec.Struct, frozen=True):
    pid: int
    state: str  # "" when it is gone
    group: int
    cpu_s: float


def stat(path: str) -> list[str]:
    """Of /proc/PID/stat, or a thread's, what comes after the name: state, parent, group, session. [] if it is gone."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read().rpartition(")")[2].split()
    except OSError:
        return []


def process(pid: int) -> Process:
    fields = stat(f"/proc/{pid}/stat")
    if not fields:
        return Process(pid, "", 0, 0.0)
    return Process(
        pid, fields[0], int(fields[2]), (int(fields[11]) + int(fields[12])) / _TICKS_PER_S
    )


def in_group(group: int) -> list[int]:
    """Every process of a group, the oldest first."""
    pids = sorted(int(name) for name in os.listdir("/proc") if name.isdecimal())
    return [pid for pid in pids if process(pid).group == group]


def blocking(pid: int, signal_number: int) -> frozenset[int]:
    """Threads that block the signal now."""
    try:
        threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except OSError:
        return frozenset()
    return frozenset(
        t for t in threads if has_signal(f"/proc/{pid}/task/{t}/status", "SigBlk", signal_number)
    )


def has_signal(path: str, name: str, signal_number: int) -> bool:
    """Whether it is in that mask of a status file; not if that is gone."""
    try:
        with open(path, "rb") as file:
            text = file.read()
        at = text.index(name.encode())
        return int(text[at:].split(None, 2)[1], 16) >> (signal_number - 1) & 1 == 1
    except (OSError, ValueError, IndexError):
        return False


# ---- stacks


class StackSource(msgspec.Struct, frozen=True):
    """A rank's process, and the file that it writes to."""

    pid: int
    fd: int


def dump(source: StackSource, deadline: float) -> str:
    """Of the rank and then of its children, until `deadline` on the monotonic clock. Empty when it cannot say.

    STARVED_S later at most on a machine so busy that the rank has not run since.
    """
    text = _await(_ask(source.pid, source.fd), deadline, STARVED_S)
    children = [pid for pid in in_group(process(source.pid).group) if pid != source.pid][
        :CHILDREN_MAX
    ]
    for pid in children:
        if time.monotonic() < deadline and (more := _await(_ask(pid, source.fd), deadline)):
            text += f"Process {pid}, a child of it:\n{more}"
    return text


def dump_all(sources: Sequence[StackSource], deadline: float) -> list[str]:
    """Of several ranks at once, without their children."""
    asked = [_ask(source.pid, source.fd) for source in sources]
    return [_await(one, deadline) for one in asked]


class _Asked(StackSource, frozen=True):
    from_byte: int
    blocked_before: frozenset[int]


def _ask(pid: int, fd: int) -> _Asked | None:
    if not has_signal(f"/proc/{pid}/status", "SigCgt", STACKS_SIGNAL):
        return None  # it would end the process: no client runs in it (yet)
    asked = _Asked(pid, fd, max(os.fstat(fd).st_size, STACKS_OFFSET), blocking(pid, STACKS_SIGNAL))
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, STACKS_SIGNAL)
        if process(pid).state == "T":
            os.kill(pid, signal.SIGCONT)
        return asked
    return None


def _await(asked: _Asked | None, deadline: float, starved_s: float = 0.0) -> str:
    if asked is None:
        return ""
    while _is_unfinished(asked):
        now = time.monotonic()
        if now >= deadline + starved_s or (now >= deadline and process(asked.pid).state != "R"):
            break
        time.sleep(LOOK_S)  # nothing sends an event
    return os.pread(asked.fd, min(_written(asked), TEXT_BYTES_MAX), asked.from_byte).decode(
        errors="replace"
    )


def _is_unfinished(asked: _Asked) -> bool:
    """While the signal waits, or a thread is in its handler, which blocks it. And until something is written: the
    kernel takes a signal off its list just before its handler blocks it.
    """
    if has_signal(f"/proc/{asked.pid}/status", "ShdPnd", STACKS_SIGNAL):
        return True
    if not blocking(asked.pid, STACKS_SIGNAL) <= asked.blocked_before:
        return True
    return not _written(asked) and process(asked.pid).state not in GONE


def _written(asked: _Asked) -> int:
    return max(os.fstat(asked.fd).st_size - asked.from_byte, 0)
