"""Tells whether a worker that makes no steps is working, by CPU time and I/O.

The agent uses this to tell a long evaluation or upload from a hang. The work may be done by any of
the worker's descendants, such as a DataLoader's worker or an upload tool.
"""

import collections
from collections.abc import Collection, Iterable
from typing import NamedTuple

from everstep.core.hangs.stalls import Activity
from everstep.monitor import processes, tcp_traffic
from everstep.monitor.processes import Process

# A process that only waits takes less than this share of one CPU, with our own threads.
BUSY_CPU_SHARE = 0.05
# It also moves less than this per sampling interval, with its heartbeats and its stack dumps.
BUSY_BYTES = 1 << 16
# Both are averaged since the worker was last busy, over at most this time. So the short bursts of a
# process that collects metrics do not hide a hang.
WINDOW_S = 30.0


class _Usage(NamedTuple):
    """The counters of one process. The first two include the children that it has reaped."""

    cpu_s: float
    # This is None if the kernel does not show it, as for a process of another user.
    io_bytes: int | None
    # The bytes of each TCP connection, by its inode.
    tcp_bytes: dict[int, int]


_UNUSED = _Usage(0.0, 0, {})


class _Sample(NamedTuple):
    at: float
    usage: dict[int, _Usage]


class ActivityMeter:
    """Tells whether workers or their descendants are busy, from samples of CPU time and I/O."""

    def __init__(self, interval_s: float) -> None:
        """Samples are at least `interval_s` apart. CPU time needs a second to be meaningful."""
        self._interval_s = interval_s
        self._samples: list[_Sample] = []
        self._result: Activity | None = None

    def reset(self) -> None:
        self._samples = []
        self._result = None

    def measure(
        self, workers: Iterable[int], now: float, waiting: Collection[int] = ()
    ) -> Activity | None:
        """Return what these processes have done recently, or None if there is only one sample.

        The CPU time of the `waiting` processes does not count: a wait for a GPU spins.
        """
        if self._samples and now < self._samples[-1].at + self._interval_s:
            return self._result
        traffic = tcp_traffic.bytes_by_inode()
        # A descendant stays one when its parent exits.
        known = self._samples[-1].usage if self._samples else {}
        family = _with_descendants({*workers, *known})
        sample = _Sample(now, {process.pid: _usage_of(process, traffic) for process in family})
        if self._samples:
            self._result = self._compare(self._samples[0], sample, waiting)
        recent = [it for it in self._samples if now < it.at + WINDOW_S]
        self._samples = [sample] if self._result is Activity.BUSY else [*recent, sample]
        return self._result

    def _compare(self, first: _Sample, last: _Sample, waiting: Collection[int]) -> Activity:
        """Return BUSY if any process was busy, and IDLE only if all are known to have been idle."""
        elapsed_s = last.at - first.at
        busy_bytes = BUSY_BYTES * elapsed_s / self._interval_s
        result = Activity.IDLE if last.usage else Activity.UNKNOWN
        for pid, after in last.usage.items():
            before = first.usage.get(pid, _UNUSED)
            moved = sum(it - before.tcp_bytes.get(key, 0) for key, it in after.tcp_bytes.items())
            if after.io_bytes is None or before.io_bytes is None:
                result = Activity.UNKNOWN
            else:
                moved += after.io_bytes - before.io_bytes
            has_computed = after.cpu_s - before.cpu_s >= BUSY_CPU_SHARE * elapsed_s
            if moved >= busy_bytes or (has_computed and pid not in waiting):
                return Activity.BUSY
        return result


def _with_descendants(pids: set[int]) -> list[Process]:
    """Return these processes, the members of their process groups, and all their descendants."""
    living = [it for it in processes.all_processes() if it.state not in processes.EXITED_STATES]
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
    except OSError, KeyError, ValueError:
        return _Usage(cpu_s, None, {})
    return _Usage(cpu_s, io_bytes, {inode: traffic[inode] for inode in sockets if inode in traffic})
