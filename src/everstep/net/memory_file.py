"""Makes a file without a name, whose descriptor can be handed to another process.

Workers and their agent share heartbeats and in-memory checkpoints through such files. These take
host memory, so this module also reads how much is free, and counts the kernel's OOM kills.
"""

import contextlib
import os
import tempfile
from pathlib import Path

# The files of in-memory checkpoints have this name in /proc.
CHECKPOINT_FILE = "everstep-checkpoint"
_CGROUPS = Path("/sys/fs/cgroup")
_MFD_CLOEXEC = 1


def memory_file(name: str) -> int:
    """Return the descriptor of an empty file that lives as long as somebody has it open.

    `name` appears only in /proc. A child that executes another program does not inherit the file.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, os.MFD_CLOEXEC)
    # Python builds for an old C library, such as conda's Python, lack `os.memfd_create`. The
    # machine's own C library usually has the function. Few workers need ctypes, so it loads late.
    import ctypes

    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    if create is not None and (descriptor := create(name.encode(), _MFD_CLOEXEC)) >= 0:
        return int(descriptor)
    with tempfile.TemporaryFile(prefix=name) as file:
        return os.dup(file.fileno())


def allocated_bytes(descriptor: int) -> int:
    """Return how much memory such a file takes. Pages that were never written take none."""
    return os.fstat(descriptor).st_blocks * 512


def free_memory_bytes() -> int:
    """Return how much this process may put into such files: on the machine, and in its cgroups."""
    free = _numbers_in(Path("/proc/meminfo"))["MemAvailable:"] << 10
    for folder in _own_cgroups(_CGROUPS):
        # "max" stands for no limit.
        with contextlib.suppress(OSError, KeyError, ValueError):
            free = min(free, _free_in_cgroup(folder))
    return free


def oom_kills(cgroups: Path = _CGROUPS, *, or_on_machine: bool = False) -> int:
    """Return how many processes the kernel has killed for lack of memory, or 0 if it hides that.

    The count is for this process's cgroup. Without one, `or_on_machine` gives the machine's.
    """
    names = ("memory.events", "memory.oom_control")
    files = [it / name for it in _own_cgroups(cgroups) for name in names]
    for file in (*files, Path("/proc/vmstat")) if or_on_machine else files:
        with contextlib.suppress(OSError, KeyError, ValueError):
            return _numbers_in(file)["oom_kill"]
    return 0


def _own_cgroups(cgroups: Path) -> list[Path]:
    """Return the folders from the innermost cgroup outward. A container sees only some of them."""
    folders = []
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                own = Path(name.lstrip("/"))
                root = cgroups / "memory" if controllers else cgroups
                folders += [root / folder for folder in (own, *own.parents)]
    return folders


def _free_in_cgroup(folder: Path) -> int:
    """Return the cgroup's limit, less the memory that the kernel cannot take back."""
    used = _numbers_in(folder / "memory.stat")
    if "hierarchical_memory_limit" in used:
        # This is version 1 of cgroups.
        return used["hierarchical_memory_limit"] - used["total_rss"] - used.get("total_shmem", 0)
    return int((folder / "memory.max").read_text(encoding="ascii")) - used["anon"] - used["shmem"]


def _numbers_in(file: Path) -> dict[str, int]:
    rows = map(str.split, file.read_text(encoding="ascii").splitlines())
    return {name: int(number) for name, number, *_ in rows}
