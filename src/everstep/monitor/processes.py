"""Reads the state of a rank's process and its children from /proc, and dumps their Python stacks.

The agent does this to detect and report a hang. On a signal, faulthandler writes the stacks. Its
handler is C code, which needs no GIL. The rank's process and its forked children, such as
DataLoader workers, all append to the file that holds the rank's shared memory (page.py).

psutil shows neither the signal masks nor the states of threads, and it takes several times as long
to list a node's processes. So this file reads /proc itself.
"""

import contextlib
import os
import signal
import time
from collections.abc import Sequence

import msgspec

from everstep.core.hangs.stacks import child_heading
from everstep.monitor.page import STACKS_OFFSET, STACKS_SIGNAL
from everstep.settings.redaction import redacted

POLL_INTERVAL_S = 0.001
# Extra time for the stack dump of a process that is runnable, but gets no CPU time.
STARVED_GRACE_S = 0.8
CHILDREN_MAX = 16
TEXT_BYTES_MAX = 1 << 20
# The states of a process, as /proc spells them.
_RUNNABLE = "R"
_STOPPED = "T"
# A process is gone if it has no entry in /proc (""), is a zombie ("Z"), or is dead ("X").
EXITED_STATES = ("", "Z", "X")
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")

# These are positions in what `stat` returns.
_STATE = 0
_PARENT = 1
_GROUP = 2
_USER_TICKS = 11
_KERNEL_TICKS = 12
_CHILDREN_TICKS = slice(13, 15)


class Process(msgspec.Struct, frozen=True):
    """One process's state, process group and CPU time, as read from /proc."""

    pid: int
    # This is a letter such as R, S, D or T. It is "" if the process is gone.
    state: str
    group: int
    cpu_s: float
    parent: int = 0
    # The CPU time of the children that it has reaped.
    children_cpu_s: float = 0.0


def stat(path: str) -> list[str]:
    """Do as `read_stat`, but return an empty list after any error."""
    try:
        return read_stat(path)
    except OSError:
        return []


def read_stat(path: str) -> list[str]:
    """Return the fields after the name in the `stat` file of a process or thread.

    They begin with state, parent, group and session. The list is empty if the process is gone.
    Raises OSError if the file cannot be read for another reason.
    """
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            # The name is in parentheses, and may itself contain spaces and parentheses.
            return file.read().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return []


def process(pid: int) -> Process:
    fields = stat(f"/proc/{pid}/stat")
    if not fields:
        return Process(pid, state="", group=0, cpu_s=0.0)
    ticks = int(fields[_USER_TICKS]) + int(fields[_KERNEL_TICKS])
    return Process(
        pid,
        state=fields[_STATE],
        group=int(fields[_GROUP]),
        cpu_s=ticks / _TICKS_PER_S,
        parent=int(fields[_PARENT]),
        children_cpu_s=sum(map(int, fields[_CHILDREN_TICKS])) / _TICKS_PER_S,
    )


def all_processes() -> list[Process]:
    """Return this machine's processes, the lowest pid first. That is usually the oldest."""
    return list(map(process, _all_pids()))


def _all_pids() -> list[int]:
    return sorted(int(name) for name in os.listdir("/proc") if name.isdecimal())


def in_group(group: int) -> list[int]:
    """Return the pids of a process group, the lowest first."""
    # This runs just after a worker's death, while the survivors reconnect. Reading a file for each
    # of a node's processes would take CPU time from them.
    members = []
    for pid in _all_pids():
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if os.getpgid(pid) == group:
                members.append(pid)
    return members


def _threads_blocking(pid: int, signal_number: int) -> frozenset[int]:
    """Return the threads of a process that block the signal now."""
    try:
        threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except OSError:
        return frozenset()
    return frozenset(
        thread
        for thread in threads
        if has_signal(f"/proc/{pid}/task/{thread}/status", "SigBlk", signal_number)
    )


def has_signal(path: str, name: str, signal_number: int) -> bool:
    """Return whether the signal is in the mask `name` of the `status` file at `path`.

    "SigBlk" has the signals that a thread blocks, "SigCgt" those that have a handler, and "ShdPnd"
    those that were sent to the process and are still pending. The mask's line looks like
    "SigBlk: 0000000000010000". Its lowest bit is signal 1. Return False if the process is gone.
    """
    try:
        with open(path, "rb") as file:
            text = file.read()
        start = text.index(name.encode())
        _label, hex_mask, *_ = text[start:].split(maxsplit=2)
        return bool(int(hex_mask, 16) & (1 << (signal_number - 1)))
    except OSError, ValueError:
        return False


# ---- stacks


class StackSource(msgspec.Struct, frozen=True):
    """A rank's process, and the file that it writes its stacks to."""

    pid: int
    fd: int


class _DumpRequest(StackSource, frozen=True):
    """A process that was sent the signal."""

    # Where its stacks begin in the file.
    offset: int
    # The threads that already blocked the signal before it was sent, and so are not in its handler.
    blocked_before: frozenset[int]


def dump(source: StackSource, deadline: float) -> str:
    """Return the stacks of a rank followed by those of its children, or "" if there are none.

    The call returns by `deadline`, on the monotonic clock. If the machine is so busy that the rank
    has not run by then, the call takes up to STARVED_GRACE_S longer.
    """
    text = _await_dump(_request_dump(source.pid, source.fd), deadline, STARVED_GRACE_S)
    # Every other process in the rank's process group counts as its child.
    group = in_group(process(source.pid).group)
    children = [pid for pid in group if pid != source.pid]
    for pid in children[:CHILDREN_MAX]:
        if time.monotonic() >= deadline:
            break
        if stacks := _await_dump(_request_dump(pid, source.fd), deadline):
            text += child_heading(pid) + stacks
    return text


def dump_all(sources: Sequence[StackSource], deadline: float) -> list[str]:
    """Ask several ranks at once for their stacks, and return them. Children are skipped."""
    requests = [_request_dump(source.pid, source.fd) for source in sources]
    return [_await_dump(request, deadline) for request in requests]


def _request_dump(pid: int, fd: int) -> _DumpRequest | None:
    """Send the signal. Return None if the process is gone, or cannot show its stacks."""
    has_handler = has_signal(f"/proc/{pid}/status", "SigCgt", STACKS_SIGNAL)
    if not has_handler:
        # The signal would kill the process.
        return None
    offset = max(os.fstat(fd).st_size, STACKS_OFFSET)
    request = _DumpRequest(pid, fd, offset, _threads_blocking(pid, STACKS_SIGNAL))
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, STACKS_SIGNAL)
        # A stopped process handles no signal until it is continued.
        if process(pid).state == _STOPPED:
            os.kill(pid, signal.SIGCONT)
        return request
    return None


def _await_dump(request: _DumpRequest | None, deadline: float, grace_s: float = 0.0) -> str:
    """Wait for the stacks, and return as much of them as was written in time.

    A process that is runnable at the deadline is only waiting for a CPU. It gets `grace_s` more.
    """
    if request is None:
        return ""
    while _is_unfinished(request):
        now = time.monotonic()
        if now >= deadline + grace_s:
            break
        if now >= deadline and process(request.pid).state != _RUNNABLE:
            break
        time.sleep(POLL_INTERVAL_S)
    return read_stacks(request.fd, request.offset)


def read_stacks(fd: int, offset: int) -> str:
    """Return the stacks in a rank's file. The name of a thread or a file may hold a secret."""
    return redacted(os.pread(fd, TEXT_BYTES_MAX, offset).decode(errors="replace"))


def _is_unfinished(request: _DumpRequest) -> bool:
    """Return whether the process has yet to write some of its stacks.

    Nothing announces that a dump is complete. So it counts as complete once the signal is no longer
    pending, no thread is in the handler, and something was written.
    """
    is_pending = has_signal(f"/proc/{request.pid}/status", "ShdPnd", STACKS_SIGNAL)
    if is_pending:
        return True
    # The kernel blocks the signal for a thread while that thread runs the handler. So a thread that
    # has newly blocked it is still writing.
    if _threads_blocking(request.pid, STACKS_SIGNAL) - request.blocked_before:
        return True
    # The kernel removes a signal from the pending mask just before the thread blocks it. In that
    # moment neither mask shows the signal, so a dump without any bytes counts as unfinished too.
    return not _bytes_written(request) and process(request.pid).state not in EXITED_STATES


def _bytes_written(request: _DumpRequest) -> int:
    return max(os.fstat(request.fd).st_size - request.offset, 0)
