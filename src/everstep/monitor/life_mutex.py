"""Wakes the agent at the moment when a worker begins to die.

The worker's main thread locks a *robust* mutex in the memory that it shares with its agent (the
*page*), and never unlocks it. The kernel releases such a mutex as one of the first things when the
thread ends: before it frees the process's memory, and so before sockets close or wait(2) returns. A
forked child does not inherit the lock.

A release does not prove that the worker has died. It also comes with an exec, or if the main thread
ends alone. And a program (`--no-python`) never takes the lock. So the mutex only tells the agent
when to look (launcher/workers/death_watch.py).
"""

import contextlib
import ctypes
import errno
import time

from everstep.monitor import page
from everstep.settings.worker_environment import monitor_paths

_PTHREAD_PROCESS_SHARED = 1
_PTHREAD_MUTEX_ROBUST = 1

_libc = ctypes.CDLL(None)


def hold_for_life() -> None:
    """Lock the mutex in this worker's page, if it has one. Call it once, on the main thread.

    The agent must not wait for the mutex before this has returned.
    """
    paths = monitor_paths()
    if paths is None:
        return
    page_path, _ = paths
    # If anything fails, as in a sandbox without robust mutexes, the agent's polling sees the death.
    with contextlib.suppress(OSError, ValueError):
        words = page.open_page(page_path)
        # An agent that runs within a worker, and could make no page, passes on that worker's.
        if any(words[page.W_LIFE_MUTEX : page.W_LIFE_MUTEX + page.LIFE_MUTEX_WORDS]):
            return
        mutex = _mutex_in(words)
        attributes = ctypes.byref(ctypes.c_uint64())
        error = (
            _libc.pthread_mutexattr_init(attributes)
            or _libc.pthread_mutexattr_setpshared(attributes, _PTHREAD_PROCESS_SHARED)
            or _libc.pthread_mutexattr_setrobust(attributes, _PTHREAD_MUTEX_ROBUST)
            or _libc.pthread_mutex_init(mutex, attributes)
            or _libc.pthread_mutex_trylock(mutex)
        )
        if not error:
            # libc and the kernel now point into the mapping, so it must outlive the interpreter.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(mutex))


def wait_for_release(words: page.Words, timeout_s: float) -> bool:
    """Wait in the agent while the worker holds its mutex. Return False if it still does."""
    mutex = _mutex_in(words)
    # The deadline is on the wall clock. If that jumps, a release still ends the wait at once.
    seconds, nanoseconds = divmod(time.time_ns() + int(timeout_s * 1e9), 10**9)
    error: int = _libc.pthread_mutex_timedlock(mutex, (ctypes.c_long * 2)(seconds, nanoseconds))
    if error in (0, errno.EOWNERDEAD):
        # This thread has the lock now, and must not keep it when the page is unmapped.
        _libc.pthread_mutex_unlock(mutex)
    return error != errno.ETIMEDOUT


def _mutex_in(words: page.Words) -> ctypes.Array[ctypes.c_uint64]:
    kind = ctypes.c_uint64 * page.LIFE_MUTEX_WORDS
    return kind.from_buffer(words, page.W_LIFE_MUTEX * page.WORD_BYTES)
