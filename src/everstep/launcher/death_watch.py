"""A started worker as its agent sees it: how its end is noticed, first and for certain, and what is cleared away then.

A thread a worker looks every 10 ms whether the process is ending: waiting for it tells only when the kernel has taken
back its memory, which takes 0.05 to 0.25 s a GB. Then it reaps the worker, and whatever else was in its process group,
all of which is killed.
"""

import contextlib
import dataclasses
import functools
import logging
import os
import re
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

from everstep.monitor.processes import has_signal, in_group, process, stat

_log = logging.getLogger("everstep.launcher")

GROUP_END_S = 15.0  # for the rest of a process group; longer only in an uninterruptible wait
CLEAN_S = 5.0  # of them for those that clean up, before they are killed, too
CLEANERS = (b"multiprocessing.resource_tracker", b"torch_shm_manager")
GROUP_POLL_S = 0.005
LOOK_S = 0.01  # between looks at whether a process is ending; a look takes 20 us
_PF_EXITING = 0x4


@dataclasses.dataclass(frozen=True, kw_only=True)
class ExitStatus:
    """How a process ended: `code` where it exited, `signal` where one ended it, neither where nobody could read it."""

    code: int | None = None
    signal: int | None = None
    is_oom_killed: bool = False

    @property
    def is_clean(self) -> bool:
        return self.code == 0

    def describe(self) -> str:
        """For a log line: "exit code 3", "signal 9 (SIGKILL, out of memory)"."""
        if self.signal is not None:
            return f"signal {self.signal} {self.signal_name}"
        return "unknown exit status" if self.code is None else f"exit code {self.code}"

    @property
    def signal_name(self) -> str:
        """ "(SIGKILL, out of memory)"; "" where none ended it."""
        if self.signal is None:
            return ""
        name = next(
            (known.name for known in signal.Signals if known == self.signal), "real-time signal"
        )
        return f"({name}{', out of memory' * self.is_oom_killed})"


class WatchedProcess:
    """A started worker: a child of this process that nothing else reaps, and leader of a session and a process group.

    Any thread. `started_at`: the instant (`time.monotonic`) at which it was let go on to its script. `why_ended`: for
    people; set by whoever ends it for a fault of its own, before the signal.
    """

    def __init__(self, pid: int, started_at: float) -> None:
        self.pid = pid
        self.started_at = started_at
        self.why_ended = ""
        self._oom_kills = oom_kills()
        # Nobody may signal the group once the leader is reaped: its number may be somebody else's then.
        self._lock = threading.Lock()
        self.is_reaped = False
        self._is_killed_by_us = False

    def watch(
        self, on_death: Callable[[float], None], on_exit: Callable[[ExitStatus], None]
    ) -> None:
        """Call `on_death` with the instant as early as its end is known, then `on_exit` once it is reaped.

        Each once, on another thread, at once where it has ended already. They must be quick, and not raise.
        """
        name, callbacks = f"everstep-exit-{self.pid}", (on_death, on_exit)
        threading.Thread(target=self._wait_for_exit, args=callbacks, name=name, daemon=True).start()

    def signal(self, number: int) -> None:
        """To the worker alone, not to its DataLoader's processes, say."""
        with self._lock:
            if not self.is_reaped:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(self.pid, number)

    def signal_group(self, number: int) -> None:
        """To its whole process group; nothing where all of that is gone."""
        with self._lock:
            if not self.is_reaped:
                self._is_killed_by_us |= number == signal.SIGKILL
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.pid, number)

    def state(self) -> str:
        with self._lock:
            return "" if self.is_reaped else process(self.pid).state

    def _wait_for_exit(
        self, on_death: Callable[[float], None], on_exit: Callable[[ExitStatus], None]
    ) -> None:
        while not (_is_ending(f"/proc/{self.pid}/stat") and is_dying(self.pid)):
            time.sleep(LOOK_S)
        on_death(time.monotonic())
        # Not before: it is for milliseconds that the callback exists.
        self._kill_rest()
        with contextlib.suppress(ChildProcessError):
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        # again: until it was dead, it may have started something after the first time
        self._kill_rest()
        status = self._reap()
        on_exit(status)
        _end_group(self.pid)

    def _kill_rest(self) -> None:
        with self._lock:
            if not self.is_reaped:
                _kill_members(self.pid)

    def _reap(self) -> ExitStatus:
        with self._lock:
            try:
                result = os.waitid(os.P_PID, self.pid, os.WEXITED)
            except ChildProcessError:  # somebody else in this process waits for any child
                result = None
            self.is_reaped = True
        if result is None:
            _log.warning(
                "process %d ended, and its exit status was taken by another part of this process",
                self.pid,
            )
            return ExitStatus()
        if result.si_code == os.CLD_EXITED:
            return ExitStatus(code=result.si_status)
        is_killed = result.si_status == signal.SIGKILL and not self._is_killed_by_us
        return ExitStatus(
            signal=result.si_status, is_oom_killed=is_killed and oom_kills() > self._oom_kills
        )


def is_dying(pid: int) -> bool:
    """Whether no thread of it will run its own code again: each is ending, or has a SIGKILL waiting."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return True
    return all(
        _is_ending(f"/proc/{pid}/task/{thread}/stat")
        or has_signal(f"/proc/{pid}/task/{thread}/status", "SigPnd", signal.SIGKILL)
        for thread in threads
    )


def _kill_members(leader: int) -> int:
    """Kill what a dead leader leaves, DataLoader workers, subprocesses; how many are still there.

    But not who removes what the dead left in shared memory, and ends by itself then.
    """
    members = [pid for pid in in_group(leader) if pid != leader]
    for pid in members:
        with contextlib.suppress(OSError):  # it has ended
            command = Path(f"/proc/{pid}/cmdline").read_bytes()
            # None: a zombie, or in the middle of an exec, perhaps of one of those; the next look tells.
            if command and not any(word in command for word in CLEANERS):
                os.kill(pid, signal.SIGKILL)
    return len(members)


def _end_group(leader: int) -> None:
    """See to it that nobody of a reaped leader's group is left, and reap those that became this process's children."""
    begun = time.monotonic()
    while time.monotonic() < begun + GROUP_END_S:
        with contextlib.suppress(ChildProcessError):
            while os.waitid(os.P_PGID, leader, os.WEXITED | os.WNOHANG) is not None:
                pass
        if not _kill_members(leader):
            return
        if time.monotonic() >= begun + CLEAN_S:
            with contextlib.suppress(OSError):
                os.killpg(leader, signal.SIGKILL)
        time.sleep(GROUP_POLL_S)
    _log.warning(
        "processes of worker %d's group are still there %g s after SIGKILL",
        leader,
        GROUP_END_S - CLEAN_S,
    )


def _is_ending(path: str) -> bool:
    fields = stat(path)
    return not fields or fields[0] in "ZX" or bool(int(fields[6]) & _PF_EXITING)


@functools.cache
def _counter() -> str | None:
    try:
        return find_counter(Path("/proc/self/cgroup").read_text(encoding="utf-8"))
    except OSError:
        return None


def oom_kills(path: str | None = None) -> int:
    """How many processes of this one's memory cgroup the kernel has killed for want of memory; 0 where it is silent."""
    try:
        found = re.search(
            r"^oom_kill (\d+)",
            Path(path or _counter() or "").read_text(encoding="utf-8"),
            re.MULTILINE,
        )
        return int(found[1]) if found else 0
    except OSError:
        return 0


def find_counter(groups: str, mounted_at: str = "/sys/fs/cgroup") -> str | None:
    """The file that counts, from the text of /proc/self/cgroup."""
    found = re.search(r"^\d+:(?:[^:]*,)?memory(?:,[^:]*)?:(.*)$", groups, re.MULTILINE)
    kind, name = ("/memory", "memory.oom_control") if found else ("", "memory.events")
    found = found or re.search(r"^0::(.*)$", groups, re.MULTILINE)
    # In a container the mount often begins at the container's own group, whatever the path says.
    places = [
        f"{mounted_at}{kind}{path}/{name}" for path in ((found[1].rstrip("/"), "") if found else ())
    ]
    return next((place for place in places if os.access(place, os.R_OK)), None)
