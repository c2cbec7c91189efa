"""Lets a standby import torch without taking CPU time from the workers that train."""

import concurrent.futures
import contextlib
import functools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

# A process that is this much nicer gets a quarter of a core that it shares. With less, the import on
# a machine whose cores are all busy could take longer than the time between two failures.
NICER_BY = 5
# The kernel limits how often a user without privileges may change a session's nice value.
_SESSION_PAUSE_S = 0.1
_SESSION_TRIES = 100


@contextlib.contextmanager
def low_priority(pid: int) -> Iterator[None]:
    """Lower the priority of a child during the block, and then give it that of this process.

    To take a nice value back needs a privilege. Without it, the child's threads only get the
    policy for batch work, under which they never preempt another process.
    """
    own_niceness = os.getpriority(os.PRIO_PROCESS, 0)
    own_policy = os.sched_getscheduler(0)

    def set_lowered(thread: int, *, is_lowered: bool) -> None:
        if _can_take_niceness_back():
            os.setpriority(os.PRIO_PROCESS, thread, own_niceness + NICER_BY * is_lowered)
        elif own_policy == os.SCHED_OTHER:
            policy = os.SCHED_BATCH if is_lowered else own_policy
            os.sched_setscheduler(thread, policy, os.sched_param(0))

    _for_each_thread(pid, functools.partial(set_lowered, is_lowered=True))
    _set_session_niceness(pid, NICER_BY)
    yield
    _set_session_niceness(pid, 0)
    _for_each_thread(pid, functools.partial(set_lowered, is_lowered=False))


def _set_session_niceness(pid: int, niceness: int) -> None:
    """With autogroups the kernel divides CPU time among sessions, and each child has its own."""
    for _ in range(_SESSION_TRIES):
        try:
            Path(f"/proc/{pid}/autogroup").write_text(str(niceness), encoding="ascii")
        except BlockingIOError:
            time.sleep(_SESSION_PAUSE_S)
            continue
        except OSError:
            # The kernel has no autogroups, or the process has ended.
            return
        return


def _for_each_thread(pid: int, change: Callable[[int], None]) -> None:
    """On Linux each thread has a priority of its own. The process or a thread may end meanwhile."""
    with contextlib.suppress(FileNotFoundError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                change(int(thread))


@functools.cache
def _can_take_niceness_back() -> bool:
    """Return whether a raised nice value can be lowered again. A temporary thread tries it."""

    def try_it() -> bool:
        niceness = os.getpriority(os.PRIO_PROCESS, 0)
        try:
            os.setpriority(os.PRIO_PROCESS, 0, niceness + NICER_BY)
            os.setpriority(os.PRIO_PROCESS, 0, niceness)
        except OSError:
            return False
        return True

    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(try_it).result()
