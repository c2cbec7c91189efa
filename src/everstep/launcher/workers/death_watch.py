"""Notices the death of a worker as early as possible, and clears away what it leaves behind.

The sooner a death is reported, the sooner the job continues without that worker. But wait(2)
returns only when the kernel has freed the process's memory, which takes 0.05 to 0.25 s for each GB.
So each worker has a thread that looks in /proc whether the process is exiting. It looks at once
when the worker's mutex is released (monitor/life_mutex.py). It also polls: every 100 ms while the
worker holds that mutex, and otherwise at least every 10 ms. Once the worker is exiting, the thread
reports the death, kills the rest of the worker's process group, and reaps the worker.

In this file, a "group" is a Unix process group or a cgroup, never a replica group.
"""

import contextlib
import dataclasses
import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

from everstep.monitor.life_mutex import wait_for_release
from everstep.monitor.page import Words
from everstep.monitor.processes import has_signal, in_group, process, read_stat
from everstep.net.memory_file import oom_kills
from everstep.net.threads import start_daemon

_CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE)

_log = logging.getLogger("everstep.launcher")

# The timeout for the rest of a dead worker's process group to end. Only a process in an
# uninterruptible wait needs longer.
GROUP_END_TIMEOUT_S = 15.0
# These helpers remove what a dead worker has left in shared memory, and then end by themselves.
# They are killed only if they still run after CLEANER_GRACE_S.
CLEANERS = (b"multiprocessing.resource_tracker", b"torch_shm_manager")
CLEANER_GRACE_S = 5.0
GROUP_POLL_S = 0.005
# The interval at which the watching thread polls whether its worker is exiting. A poll takes 20 us.
EXIT_POLL_S = 0.01
# While the worker holds its mutex, the release wakes the thread. Polling then only finds a killed
# worker that is stuck in the kernel, and frequent wake-ups would take CPU time from the training.
HELD_POLL_S = 0.1
# When the mutex is released, another thread may be just about to exit. So the interval starts anew
# at this value, and doubles.
EXIT_POLL_MIN_S = 0.0002

# Indexes into the fields that follow the name in /proc/PID/stat.
_STATE_FIELD = 0
_FLAGS_FIELD = 6
_ZOMBIE_OR_DEAD = "ZX"
# The kernel sets this flag on a thread that is exiting.
_PF_EXITING = 0x4


@dataclasses.dataclass(frozen=True, kw_only=True)
class ExitStatus:
    """Says how a process ended: with an exit `code`, or by a `signal`.

    Both are None if nobody could read the status.
    """

    code: int | None = None
    signal: int | None = None
    is_oom_killed: bool = False

    @property
    def is_clean(self) -> bool:
        return self.code == 0

    def describe(self) -> str:
        """Return a text such as "exit code 3" or "signal 9 (SIGKILL, out of memory)"."""
        if self.signal is not None:
            return f"signal {self.signal} {self.signal_name}"
        return "unknown exit status" if self.code is None else f"exit code {self.code}"

    @property
    def signal_name(self) -> str:
        """A text such as "(SIGKILL, out of memory)". It is empty if no signal ended the process."""
        if self.signal is None:
            return ""
        name = next(
            (known.name for known in signal.Signals if known == self.signal), "real-time signal"
        )
        return f"({name}, out of memory)" if self.is_oom_killed else f"({name})"


class WatchedProcess:
    """The process of a worker that has been started. Any thread may use this object.

    The worker is a child of this process, and nothing else may reap it. It leads a session and a
    process group of its own.
    """

    def __init__(self, pid: int, started_at: float) -> None:
        self.pid = pid
        # `time.monotonic()` when the worker was told to run its script.
        self.started_at = started_at
        # A message that says why the agent ended the worker. Set it before killing a faulty worker.
        self.why_ended = ""
        # The rank monitor sets this when it ends the worker for a hang.
        self.has_hung = False
        self._oom_kills_at_start = oom_kills()
        # The lock ensures that `signal` and `signal_group` send nothing during or after reaping.
        # Once the worker is reaped, its pid and its process group's id may belong to another
        # process.
        self._lock = threading.Lock()
        self.is_reaped = False
        self._is_killed_by_us = False

    def watch(
        self,
        on_death: Callable[[float], None],
        on_exit: Callable[[ExitStatus], None],
        page: Words | None = None,
    ) -> None:
        """Start the thread that watches the worker, which may have ended already.

        That thread calls `on_death` with the time as soon as the worker is ending, and `on_exit`
        once the worker is reaped. Each callback is called once, must be quick, and must not raise.
        `page` is the memory that the worker shares with the rank monitor, if there is one.
        """
        start_daemon(f"everstep-exit-{self.pid}", self._wait_for_exit, on_death, on_exit, page)

    def signal(self, number: int) -> None:
        """Send a signal to the worker alone, and not to children such as its DataLoader's."""
        with self._lock:
            if not self.is_reaped:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(self.pid, number)

    def signal_group(self, number: int) -> None:
        """Send a signal to the worker's whole process group, unless the worker has been reaped.

        A SIGKILL spares the CLEANERS.
        """
        with self._lock, contextlib.suppress(ProcessLookupError):
            if self.is_reaped:
                return
            if number == signal.SIGKILL:
                self._is_killed_by_us = True
                os.kill(self.pid, number)
                _kill_leftovers(self.pid)
            else:
                os.killpg(self.pid, number)

    def state(self) -> str:
        """Return the process's state letter from /proc (R, S, D, ...), or "" if it is gone."""
        with self._lock:
            return "" if self.is_reaped else process(self.pid).state

    def _wait_until_dying(self, page: Words | None) -> None:
        is_held = page is not None
        pause_s = EXIT_POLL_MIN_S
        while not is_dying(self.pid):
            if page is not None and is_held:
                is_held = not wait_for_release(page, HELD_POLL_S)
            else:
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, EXIT_POLL_S)

    def _wait_for_exit(
        self,
        on_death: Callable[[float], None],
        on_exit: Callable[[ExitStatus], None],
        page: Words | None,
    ) -> None:
        self._wait_until_dying(page)
        on_death(time.monotonic())
        # `on_death` is time-critical, so the rest of the process group is killed only after it.
        self._kill_leftovers_unless_reaped()
        with contextlib.suppress(ChildProcessError):
            # WNOWAIT waits without reaping the worker, so its pid cannot be reused yet.
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        # Until the worker was really dead, it may have started more processes.
        self._kill_leftovers_unless_reaped()
        status = self._reap()
        on_exit(status)
        _kill_until_group_is_empty(self.pid)

    def _kill_leftovers_unless_reaped(self) -> None:
        with self._lock:
            if not self.is_reaped:
                _kill_leftovers(self.pid)

    def _reap(self) -> ExitStatus:
        with self._lock:
            try:
                result = os.waitid(os.P_PID, self.pid, os.WEXITED)
            except ChildProcessError:
                # Other code in this process waits for any child, and has taken the status.
                result = None
            self.is_reaped = True
        if result is None:
            _log.warning(
                "process %d exited, and its exit status was collected by another part of this process",
                self.pid,
            )
            return ExitStatus()
        if result.si_code == os.CLD_EXITED:
            return ExitStatus(code=result.si_status)
        is_oom_killed = self.is_oom_kill(result.si_status)
        return ExitStatus(signal=result.si_status, is_oom_killed=is_oom_killed)

    def is_oom_kill(self, signal_number: int | None) -> bool:
        """A SIGKILL that we did not send is blamed on the OOM killer if the OOM count has risen."""
        is_killed_by_others = signal_number == signal.SIGKILL and not self._is_killed_by_us
        return is_killed_by_others and oom_kills() > self._oom_kills_at_start

    def has_hung_or_crashed(self, status: ExitStatus) -> bool:
        """Return whether a hang, one of the _CRASH_SIGNALS or the OOM killer ends the process."""
        return self.has_hung or status.signal in _CRASH_SIGNALS or self.is_oom_kill(status.signal)


def is_dying(pid: int) -> bool:
    """Return whether no thread of the process will run its own code again.

    That is so if each thread is exiting, or has a SIGKILL pending. Without proof it returns False.
    """
    main_thread = f"/proc/{pid}/stat"
    try:
        if not _is_exiting(main_thread):
            return False
        # A SIGKILL for the whole process saves looking at what may be hundreds of threads.
        if has_signal(f"/proc/{pid}/status", "ShdPnd", signal.SIGKILL):
            return True
        threads = _threads_of(pid)
        are_all_ending = all(
            _is_exiting(f"/proc/{pid}/task/{thread}/stat")
            or has_signal(f"/proc/{pid}/task/{thread}/status", "SigPnd", signal.SIGKILL)
            for thread in threads
        )
        # A thread that has vanished meanwhile may have started another. Or it has called exec,
        # which ends the main thread and puts the caller in its place.
        return are_all_ending and _threads_of(pid) <= threads and _is_exiting(main_thread)
    except OSError:
        # The agent may be out of descriptors, for example.
        return _has_exited(pid)


def _has_exited(child: int) -> bool:
    """Return whether the child could be reaped now. This needs no descriptor."""
    try:
        return os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False


def _threads_of(pid: int) -> set[str]:
    try:
        return set(os.listdir(f"/proc/{pid}/task"))
    except FileNotFoundError, ProcessLookupError:
        return set()


def _kill_leftovers(leader: int) -> bool:
    """Kill the processes that a dead worker leaves in its group, except for the CLEANERS.

    This kills DataLoader workers and other subprocesses. Returns whether any process was found,
    including the CLEANERS.
    """
    try:
        members = [pid for pid in in_group(leader) if pid != leader]
    except OSError:
        # Without /proc the CLEANERS cannot be told apart, so all processes get their grace.
        return _has_processes(leader)
    for pid in members:
        # The process may end by itself at any moment.
        with contextlib.suppress(OSError):
            command = Path(f"/proc/{pid}/cmdline").read_bytes()
            # A process without a command is a zombie, or is in the middle of an exec. It may be
            # about to become one of the CLEANERS, so it is left for the next call.
            if command and not any(word in command for word in CLEANERS):
                os.kill(pid, signal.SIGKILL)
    return bool(members)


def _has_processes(group: int) -> bool:
    """Return whether the group has a process that this one could kill."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError, PermissionError:
        return False
    return True


def _kill_until_group_is_empty(leader: int) -> None:
    """Kill what is left of a reaped worker's process group, and wait until all of it is gone."""
    began_at = time.monotonic()
    while time.monotonic() < began_at + GROUP_END_TIMEOUT_S:
        # If the agent is a container's process 1, the worker's orphans become the agent's children.
        # They stay in the group as zombies until they are reaped here.
        with contextlib.suppress(ChildProcessError):
            while os.waitid(os.P_PGID, leader, os.WEXITED | os.WNOHANG) is not None:
                pass
        if not _kill_leftovers(leader):
            return
        if time.monotonic() >= began_at + CLEANER_GRACE_S:
            with contextlib.suppress(OSError):
                os.killpg(leader, signal.SIGKILL)
        time.sleep(GROUP_POLL_S)
    _log.warning(
        "processes of worker %d's group are still running %g s after SIGKILL",
        leader,
        GROUP_END_TIMEOUT_S - CLEANER_GRACE_S,
    )


def _is_exiting(path: str) -> bool:
    """Return whether the process or thread with this stat file is gone, a zombie, or exiting."""
    fields = read_stat(path)
    if not fields or fields[_STATE_FIELD] in _ZOMBIE_OR_DEAD:
        return True
    return bool(int(fields[_FLAGS_FIELD]) & _PF_EXITING)
