"""The agent's rank monitor, which detects and ends hung ranks on this node.

Each rank writes heartbeats into its *page*, a block of shared memory (page.py). The monitor checks
a rank for a hang only when one of the rank's deadlines may have passed. It reports what it finds
(events.py) to the agent.

One thread serves all ranks. It sleeps until the earliest deadline, or until a script writes into
the pipe (agent_pipe.py). page_reader.py reads a rank's page, core/hangs/hang.py checks it, and
ending.py ends a rank that hangs.
"""

import contextlib
import dataclasses
import fcntl
import logging
import math
import os
import select
import signal
import stat
import threading
import time
from collections.abc import Callable
from typing import Any

import msgspec

from everstep.core.hangs.clocks import HangPolicy
from everstep.core.hangs.findings import Finding, Hung
from everstep.core.hangs.hang import HangDetector
from everstep.monitor import page
from everstep.monitor.ending import RankTerminator
from everstep.monitor.events import REASON_CHARS_MAX, ControlRequested, NoteLeft, WorkloadAction
from everstep.monitor.page import Words
from everstep.monitor.page_reader import PageReader
from everstep.monitor.watched_rank import Watched, WatchedRank

VARIABLE = "EVERSTEP_MONITOR"
JOIN_TIMEOUT_S = 5.0
PIPE_BYTES = 1 << 20

log = logging.getLogger("everstep.monitor")

# Pairs of (callback, finding). The callbacks are called once the lock is released.
_Deliveries = list[tuple[Callable[[Finding], None], Finding]]


@dataclasses.dataclass(frozen=True, kw_only=True)
class MonitorSettings:
    """When a rank counts as hung, and how it is ended."""

    hang: HangPolicy = dataclasses.field(default_factory=HangPolicy)
    # This goes to a hung rank's process group. SIGKILL follows after `kill_after_s`.
    termination_signal: int = signal.SIGKILL
    kill_after_s: float = 10.0


class Monitor:
    """Watches the ranks of one node, on a thread of its own that runs within the `with` block.

    A `rank` here is an id that the caller chooses for a worker, not its rank in torch. The agent
    takes a new one for each process that it starts (launcher/workers/workers.py).
    """

    def __init__(self, settings: MonitorSettings) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._detector = HangDetector(settings.hang)
        self._terminator = RankTerminator(settings.termination_signal, settings.kill_after_s)
        # Each rank's page, as (descriptor, mapping). It is made before the rank's process starts.
        self._pages: dict[int, tuple[int, Words]] = {}
        self._ranks: dict[int, WatchedRank] = {}
        # The hangs that were passed to `end_rank` wait here for the monitor's thread.
        self._external_hangs: list[Hung] = []
        # Scripts write their messages into this pipe. The agent's other threads write an empty line
        # into it, to wake the monitor's thread.
        self._pipe_read = -1
        self._pipe_write = -1
        # Input from the pipe that must wait: an incomplete line, and lines from still unknown pids.
        self._pending_input = b""
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="rank monitor", daemon=True)

    # ---- any thread

    def __enter__(self) -> Monitor:
        self._pipe_read, self._pipe_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        # If the kernel refuses a pipe of this size, the default size will do.
        with contextlib.suppress(OSError):
            fcntl.fcntl(self._pipe_write, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop watching. The ranks' processes live on."""
        self._is_closed = True
        self._wake()
        self._thread.join(JOIN_TIMEOUT_S)
        for rank in list(self._pages):
            self.remove_rank(rank)
        for fd in (self._pipe_read, self._pipe_write):
            os.close(fd)

    def environment(self, rank: int) -> dict[str, str]:
        """Make a page for a process that is about to start, and return its environment variable.

        The variable has the paths of the page and the pipe. Afterwards call `add_rank` if the
        process has started, or `remove_rank` if it has not. If no page can be made, the result is
        empty, and the process is not watched.
        """
        self.remove_rank(rank)
        try:
            fd, words = page.new_page(self._settings.hang.limits.safety_factor)
        except (OSError, AttributeError) as error:
            # The kernel may be old, a sandbox may forbid it, or no descriptor may be left.
            log.warning("a worker is not monitored for hangs: %s", error)
            return {}
        with self._lock:
            self._pages[rank] = fd, words
        folder = f"/proc/{os.getpid()}/fd"
        return {VARIABLE: f"{folder}/{fd},{folder}/{self._pipe_write}"}

    def add_rank(
        self,
        rank: int,
        process: Watched,
        on_finding: Callable[[Finding], None],
        stderr: int | None = None,
        name: str = "",
    ) -> None:
        """Begin to watch a process that was started with the `environment` of this rank.

        `on_finding` is called with each finding about the rank, without a lock. It runs on the
        monitor's thread, or on one that calls `remove_rank` or `environment`, and must not block
        for long. If the rank hangs, its stacks are written to a duplicate of the descriptor
        `stderr`, so the caller may close `stderr` after this call.
        """
        with self._lock:
            if rank not in self._pages:
                return
            log_fd = _duplicate_writer(stderr) if stderr is not None else None
            fd, words = self._pages[rank]
            name = name or f"rank {rank}"
            self._ranks[rank] = WatchedRank(
                process, fd, PageReader(words), log_fd, name, on_finding
            )
            self._detector.watch(rank, process.started_at, time.monotonic())
        self._wake()

    def page_of(self, rank: int) -> tuple[int, Words] | None:
        """Return the descriptor and the mapping of the rank's page, or None if it has no page."""
        with self._lock:
            return self._pages.get(rank)

    def end_rank(self, hung: Hung) -> None:
        """End a rank whose hang was detected elsewhere, as if this monitor had detected it."""
        with self._lock:
            self._external_hangs.append(hung)
        self._wake()

    def suspend_learned_timeouts(self, rank: int, seconds: float) -> None:
        """Suspend the learned timeouts of the rank's current activity for `seconds`.

        The lighthouse requests this while it applies its own timeout to a slow worker.
        """
        with self._lock:
            self._detector.suspend_learned_timeouts(rank, seconds, time.monotonic())

    def restarts_itself(self, rank: int) -> bool:
        """Return whether the rank runs an `es.restartable` function, and so restarts in-process."""
        with self._lock:
            return rank in self._ranks and self._ranks[rank].reader.restarts_itself

    def reader_of(self, rank: int) -> PageReader | None:
        """Return the agent's side of the rank's page, or None if the rank is not watched."""
        with self._lock:
            return self._ranks[rank].reader if rank in self._ranks else None

    def remove_rank(self, rank: int) -> None:
        """Stop watching a rank that has ended, or is about to be ended.

        After this, no finding about it is delivered, except one that is already on its way.
        """
        with self._lock:
            # The pipe may still hold a request that the rank sent just before it ended.
            deliveries = self._read_pipe()
            watched = self._ranks.pop(rank, None)
            self._detector.forget(rank)
            self._terminator.forget(rank)
            if rank in self._pages:
                fd, _ = self._pages.pop(rank)
                os.close(fd)
        if watched is not None and watched.log_fd is not None:
            os.close(watched.log_fd)
        for on_finding, finding in deliveries:
            on_finding(finding)

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            os.write(self._pipe_write, b"\n")

    # ---- the monitor's thread

    def _run(self) -> None:
        try:
            poll = select.poll()
            poll.register(self._pipe_read, select.POLLIN)
            while not self._is_closed:
                poll.poll(self._timeout_ms())
                for on_finding, finding in self._do_what_is_due():
                    on_finding(finding)
                self._terminator.write_reports()
        except Exception:  # thread boundary
            log.critical("the rank monitor has failed, and no longer watches any rank")
            raise

    def _timeout_ms(self) -> int | None:
        """Return how long to sleep, rounded up, or None if there is no deadline."""
        with self._lock:
            deadlines = [self._detector.next_deadline(), self._terminator.next_deadline()]
        earliest = min((at for at in deadlines if at is not None), default=None)
        if earliest is None:
            return None
        return max(0, int((earliest - time.monotonic()) * 1000) + 1)

    def _do_what_is_due(self) -> _Deliveries:
        with self._lock:
            now = time.monotonic()
            deliveries = self._read_pipe()
            # A hung rank is not killed if it aborts its `es.restartable` function in time. It is
            # then watched like a new process.
            spared_ranks = self._terminator.tick(now)
            for rank in spared_ranks:
                self._detector.watch(rank, spawned_at=now, now=now)
            views = {rank: self._ranks[rank].view() for rank in self._detector.due(now)}
            findings = self._detector.receive(views, now)
            findings += [hung for hung in self._external_hangs if hung.rank in self._ranks]
            self._external_hangs.clear()
            for finding in findings:
                event = self._end_hung_rank(finding, now) if isinstance(finding, Hung) else finding
                deliveries.append((self._ranks[event.rank].on_finding, event))
            return deliveries

    def _end_hung_rank(self, hung: Hung, now: float) -> Finding:
        ended = self._terminator.end(hung, self._ranks)
        # The *culprit* is the rank that has caused the hang, which need not be the ended rank. Once
        # the culprit is ended, the ranks that waited for it start their timeouts again.
        if ended.culprit == ended.rank:
            self._detector.excuse([rank for rank, _ in ended.waiting], now)
        return ended

    # ---- what scripts write into the pipe; the lock is held

    def _read_pipe(self) -> _Deliveries:
        """Act on the lines in the pipe. Scripts write them, so malformed ones are ignored."""
        with contextlib.suppress(BlockingIOError):
            while chunk := os.read(self._pipe_read, PIPE_BYTES):
                self._pending_input += chunk
        *lines, unfinished = self._pending_input.split(b"\n")
        deliveries: _Deliveries = []
        unknown_pid_lines = []
        for line in filter(None, lines):
            try:
                message = msgspec.json.decode(line, type=dict[str, Any])
            except msgspec.MsgspecError:
                continue
            rank = self._rank_of(message.get("pid"))
            if rank is None:
                unknown_pid_lines.append(line)
            else:
                deliveries += self._on_message(rank, message)
        # A new process may write before `add_rank` has told us its pid. Until then it has a page,
        # but no entry in `_ranks`. While there is such a process, lines from unknown pids are kept
        # for the next call. Otherwise they are dropped.
        is_rank_awaited = len(self._ranks) < len(self._pages)
        kept = unknown_pid_lines if is_rank_awaited else []
        self._pending_input = b"\n".join([*kept, unfinished])
        return deliveries

    def _rank_of(self, pid: object) -> int | None:
        """Return the rank that the process with this pid speaks for, or None if there is none."""
        for rank, watched in self._ranks.items():
            # The worker may be a shell script that runs Python as its child. That child then writes
            # the rank's page. The page has the pid 0 while nobody writes it.
            _, words = self._pages[rank]
            script_pid = words[page.W_PID] or watched.process.pid
            if pid in (watched.process.pid, script_pid):
                return rank
        return None

    def _on_message(self, rank: int, message: dict[str, Any]) -> _Deliveries:
        watched = self._ranks[rank]
        match message:
            case {"timeouts": dict(timeouts)}:
                limits = {key: limit for key, limit in timeouts.items() if _is_valid_limit(limit)}
                # A long list of limits comes in several messages. All but the first set "adds".
                if message.get("adds"):
                    limits = watched.timeouts | limits
                watched.timeouts = limits
                self._detector.set_timeouts(rank, watched.timeouts, time.monotonic())
            case {"action": str(name), "reason": str(reason)} if name in WorkloadAction.__members__:
                request = ControlRequested(rank, reason[:REASON_CHARS_MAX], WorkloadAction[name])
                return [(watched.on_finding, request)]
            case {"has_note": True}:
                # The worker has written a request into the agent's folder, such as for a restart as
                # replica groups. This wakes the agent to read it.
                return [(watched.on_finding, NoteLeft(rank, ""))]
        return []


def _duplicate_writer(fd: int) -> int | None:
    """Return a new descriptor that writes to the same place as `fd`, or None if that fails."""
    with contextlib.suppress(OSError):
        if stat.S_ISFIFO(os.fstat(fd).st_mode):
            # Reopen a pipe, since a duplicate would share O_NONBLOCK with the worker. Our writes
            # must never block, and the worker's must stay blocking.
            return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        return os.dup(fd)
    return None


def _is_valid_limit(value: Any) -> bool:
    """Return whether this is a positive number of seconds, or None for no limit."""
    return value is None or (type(value) in (int, float) and math.isfinite(value) and value > 0)
