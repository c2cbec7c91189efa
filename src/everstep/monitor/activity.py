"""Tells whether a worker that makes no steps is working, by CPU time and I/O.

The work may be done by any of its descendants, such as a DataLoader's worker or an upload tool.
"""

import collections
from collections.abc import Collection, Iterable
from typing import NamedTuple

from everstep.core.hangs.stalls import Activity
from everstep.monitor import processes, tcp_traffic
from everstep.monitor.processes import Process

# A process that only waits takes less than this share of one CPU, with our own threads.
BUSY_CPU_SHARE = 0.05
# It also moves less than this between two samples, with its heartbeats and its stack dumps.
BUSY_BYTES = 1 << 16


class _Usage(NamedTuple):
    """The counters of one process. The first two include the children that it has reaped."""

    cpu_s: float
    # This is None if the kernel does not show it, as for a process of another user.
    io_bytes: int | None
    # The bytes of each TCP connection, by its inode.
    tcp_bytes: dict[int, int]


_UNUSED = _Usage(0.0, 0, {})


class ActivityMeter:
    """Compares samples of some workers and all their descendants."""

    def __init__(self, interval_s: float) -> None:
        """Samples are at least `interval_s` apart. CPU time needs a second to be meaningful."""
        self._interval_s = interval_s
        self._sampled_at: float | None = None
        self._usage: dict[int, _Usage] = {}
        self._result: Activity | None = None

    def reset(self) -> None:
        self._sampled_at = None
        self._usage = {}
        self._result = None

    def measure(
        self, workers: Iterable[int], now: float, waiting: Collection[int] = ()
    ) -> Activity | None:
        """Return what these processes did between the last two samples, or None after the first.

        The CPU time of the `waiting` processes does not count: a wait for a GPU spins.
        """
        if self._sampled_at is not None and now < self._sampled_at + self._interval_s:
            return self._result
        traffic = tcp_traffic.bytes_by_inode()
        # A descendant stays one when its parent exits.
        family = _with_descendants({*workers, *self._usage})
        usage = {process.pid: _usage_of(process, traffic) for process in family}
        if self._sampled_at is not None:
            self._result = self._compare(usage, now - self._sampled_at, waiting)
        self._sampled_at = now
        self._usage = usage
        return self._result

    def _compare(
        self, usage: dict[int, _Usage], elapsed_s: float, waiting: Collection[int]
    ) -> Activity:
        result = Activity.IDLE if usage else Activity.UNKNOWN
        for pid, after in usage.items():
            before = self._usage.get(pid, _UNUSED)
            moved = sum(it - before.tcp_bytes.get(key, 0) for key, it in after.tcp_bytes.items())
            if after.io_bytes is None or before.io_bytes is None:
                result = Activity.UNKNOWN
            else:
                moved += after.io_bytes - before.io_bytes
            has_computed = after.cpu_s - before.cpu_s >= BUSY_CPU_SHARE * elapsed_s
            if moved >= BUSY_BYTES or (has_computed and pid not in waiting):
                return Activity.BUSY
        return result


def _with_descendants(pids: set[int]) -> list[Process]:
    """Return these processes, the members of their process groups, and all their descendants."""
    living = [it for it in processes.all_processes() if it.state not in processes.GONE]
    family = []
    children = collections.defaultdict(list)
    for process in living:
        if process.pid in pids or process.group in pids:
            family.append(process)
        else:
            children[process.parent].append(process)
    # The loop also visits what it appends.
    for process in family:
        family += children.pop(process.pid, ())
    return family


def _usage_of(process: Process, traffic: dict[int, int]) -> _Usage:
    cpu_s = process.cpu_s + process.children_cpu_s
    try:
        with open(f"/proc/{process.pid}/io", encoding="ascii") as file:
            counts = dict(line.split(": ") for line in file)
        # Only `read_bytes` shows the reads of a mapped file.
        io_bytes = sum(int(counts[name]) for name in ("rchar", "wchar", "read_bytes"))
        sockets = tcp_traffic.socket_inodes(process.pid)
    except (OSError, KeyError, ValueError):
        return _Usage(cpu_s, None, {})
    return _Usage(cpu_s, io_bytes, {inode: traffic[inode] for inode in sockets if inode in traffic})
