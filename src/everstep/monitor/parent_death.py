"""Has the kernel signal a process when its parent ends."""

import ctypes
import os
import signal

PR_SET_PDEATHSIG = 1

_prctl = ctypes.CDLL(None, use_errno=True).prctl


def signal_at_parents_end(pid: int, number: int = signal.SIGKILL) -> None:
    """Have the kernel send this process the signal when the thread that started it ends.

    `pid` is the id of the parent process. Raises OSError if the prctl() call fails.
    """
    if _prctl(PR_SET_PDEATHSIG, number, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    # If the parent has ended before the prctl() call, no signal comes.
    die_if_orphaned(pid)


def die_if_orphaned(pid: int) -> None:
    """Kill this process if its parent, which had this id, has ended."""
    # getppid() returns 0 for any parent outside of this process's pid namespace, so a 0 does not
    # show that the parent has ended.
    if os.getppid() not in (pid, 0):
        os.kill(os.getpid(), signal.SIGKILL)
