"""Measures how much of the machine other work takes while a benchmark runs."""

import contextlib
import os
import time
from pathlib import Path

from workers.job import descendants

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def cpu_s(pid: int) -> float:
    """Return the exact CPU time of a process's threads, or 0 if the process is gone."""
    try:
        # This is the clock that clock_getcpuclockid(3) returns.
        return time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return 0.0


def cpu_s_of_tree(pid: int) -> dict[int, float]:
    return {each: cpu_s(each) for each in (pid, *descendants(pid))}


class OtherLoad:
    """The load since this object was made. Make and read it while no job is running."""

    def __init__(self) -> None:
        self._began_at = time.monotonic()
        self._others_s = _others_s()
        self._stolen_s = _stolen_s()

    def percent(self) -> dict[str, float]:
        """Return the shares of all cores that other processes and the hypervisor have taken."""
        capacity_s = (time.monotonic() - self._began_at) * os.cpu_count()
        return {
            "other_processes": round(100 * (_others_s() - self._others_s) / capacity_s, 1),
            "hypervisor": round(100 * (_stolen_s() - self._stolen_s) / capacity_s, 1),
        }


def describe(load: dict[str, float]) -> str:
    return (
        f"Other processes took {load['other_processes']} % of the {os.cpu_count()} cores, "
        f"and the hypervisor {load['hypervisor']} %."
    )


def _others_s() -> float:
    """Return the CPU time of all other processes, and of the children that they have reaped."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        if int(stat.parent.name) != os.getpid():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                ticks += sum(map(int, stat.read_text().rpartition(")")[2].split()[11:15]))
    return ticks / TICKS_PER_S


def _stolen_s() -> float:
    return int(Path("/proc/stat").read_text().split()[8]) / TICKS_PER_S
