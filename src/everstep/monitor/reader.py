"""The agent's side: reads the pages of a node's ranks when a deadline may have come, and ends a rank that hangs.

One thread for all ranks. It sleeps until the earliest deadline of core/hangs/hang.py, or until a script has a request.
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
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec

from everstep.core.hangs import hang
from everstep.core.hangs.hang import Finding, HangJudge, HangPolicy, Section, View
from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, Observed, merge
from everstep.core.hangs.stacks import waits_for_others
from everstep.monitor import page
from everstep.monitor.events import REASON_CHARS_MAX, ControlRequested, RankHung, WorkloadAction
from everstep.monitor.page import ROW_WORDS, ROWS, ROWS_MAX, Words
from everstep.monitor.processes import StackSource, dump, dump_all, process

VARIABLE = "EVERSTEP_MONITOR"
JOIN_S = 5.0
PIPE_BYTES = 1 << 20
# of the rank that hangs; usual: a few ms; longer where it gets no processor (stacks.STARVED_S)
DUMP_S = 0.2
DUMP_OTHERS_S = 0.02
OTHERS_MAX = 16
ASKED_S = 2.0  # until a restartable function hears that it is to end

log = logging.getLogger("everstep.monitor")


@dataclasses.dataclass(frozen=True, kw_only=True)
class MonitorSettings:
    """`termination_signal` goes to a hung rank's process group; SIGKILL follows after `kill_after_s`."""

    hang: HangPolicy = dataclasses.field(default_factory=HangPolicy)
    termination_signal: int = signal.SIGKILL
    kill_after_s: float = 10.0


class Watched(Protocol):
    """A rank's process, as launcher/death_watch.py has it."""

    why_ended: str

    @property
    def pid(self) -> int: ...

    @property
    def started_at(self) -> float: ...

    def signal_group(self, number: int) -> None: ...


@dataclasses.dataclass
class WatchedRank:
    """`log_fd`: where this rank's stacks are written, too; `name`: what reports call it."""

    process: Watched
    fd: int
    reader: "PageReader"
    log_fd: int | None
    name: str
    tell: Callable[[Finding], None]
    # The limits that its script has calculated. Many of them come in several lines.
    timeouts: dict[str, float | None] = dataclasses.field(default_factory=dict)

    @property
    def source(self) -> StackSource:
        return StackSource(self.process.pid, self.fd)

    def view(self) -> View:
        seen = process(self.process.pid)
        return self.reader.read(seen.state, seen.cpu_s)


class Monitor:
    """A context manager. The thread is its own."""

    def __init__(self, settings: MonitorSettings) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._judge = HangJudge(settings.hang)
        self._pages: dict[int, tuple[int, Words]] = {}
        self._ranks: dict[int, WatchedRank] = {}
        self._ending = Ending(settings.termination_signal, settings.kill_after_s)
        self._wake_read = -1
        self._wake_write = -1
        self._heard = b""
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="rank monitor", daemon=True)

    # ---- any thread

    def __enter__(self) -> "Monitor":
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        with contextlib.suppress(OSError):  # beyond what this user may have: the usual size does
            fcntl.fcntl(self._wake_write, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Watch nobody any more. Processes live on."""
        self._is_closed = True
        self._wake()
        self._thread.join(JOIN_S)
        for rank in [*self._pages]:
            self.remove_rank(rank)
        for fd in (self._wake_read, self._wake_write):
            os.close(fd)

    def environment(self, rank: int) -> dict[str, str]:
        """For a process that is about to be started as `rank`: a page. `add_rank` follows, or `remove_rank`.

        {} where there can be none: it is not watched then.
        """
        self.remove_rank(rank)
        try:
            fd, words = page.new_page(self._settings.hang.limits.safety_factor)
        except (OSError, AttributeError) as error:  # an old kernel, a sandbox, no descriptor left
            log.warning("a worker is not watched for hangs: %s", error)
            return {}
        with self._lock:
            self._pages[rank] = fd, words
        folder = f"/proc/{os.getpid()}/fd"
        return {VARIABLE: f"{folder}/{fd},{folder}/{self._wake_write}"}

    def add_rank(
        self,
        rank: int,
        process: Watched,
        tell: Callable[[Finding], None],
        stderr: int | None = None,
        name: str = "",
    ) -> None:
        """It runs since `process.started_at`. Its stacks go where `stderr` leads, which may be closed after this.

        `tell` gets its events, on the monitor's thread, without a lock, and must not block for long.
        """
        log_fd = _writer_to(stderr) if stderr is not None else None
        with self._lock:
            if rank not in self._pages:
                return
            fd, words = self._pages[rank]
            self._ranks[rank] = WatchedRank(
                process, fd, PageReader(words), log_fd, name or f"rank {rank}", tell
            )
            self._judge.watch(rank, process.started_at, time.monotonic())
        self._wake()

    def restarts_itself(self, rank: int) -> bool:
        """It runs a restartable function, which is called again in its process."""
        with self._lock:
            return rank in self._ranks and self._ranks[rank].reader.restarts_itself

    def remove_rank(self, rank: int) -> None:
        """It has ended, or is about to be. No event of it after this returns, but for one that is on its way.

        What it asked for just before its end is told here: the monitor's thread may have had no time to read it.
        """
        with self._lock:
            told = self._hear()
            watched = self._ranks.pop(rank, None)
            self._judge.forget(rank)
            self._ending.forget(rank)
            if rank in self._pages:
                os.close(self._pages.pop(rank)[0])
        if watched is not None and watched.log_fd is not None:
            os.close(watched.log_fd)
        for tell, event in told:
            tell(event)

    # ---- its own thread

    def _run(self) -> None:
        try:
            poll = select.poll()
            poll.register(self._wake_read, select.POLLIN)
            while not self._is_closed:
                poll.poll(self._timeout_ms())
                for tell, event in self._turn():
                    tell(event)
                self._ending.write_reports()
        except Exception:  # thread boundary
            log.critical("the rank monitor has failed, nothing is watched any more")
            raise

    def _timeout_ms(self) -> int | None:
        with self._lock:
            moments = [
                m
                for m in (self._judge.next_deadline(), self._ending.next_deadline())
                if m is not None
            ]
        if not moments:
            return None
        return max(0, int((min(moments) - time.monotonic()) * 1000) + 1)

    def _turn(self) -> list[tuple[Callable[[Finding], None], Finding]]:
        events: list[Finding] = []
        with self._lock:
            now = time.monotonic()
            told = self._hear()
            for rank in self._ending.tick(now):
                self._judge.watch(rank, now, now)
            due = self._judge.due(now)
            for finding in self._judge.receive(
                {rank: self._ranks[rank].view() for rank in due}, now
            ):
                if not isinstance(finding, hang.Hung):
                    events.append(finding)
                    continue
                hung = self._ending.end(finding, self._ranks)
                events.append(hung)
                if hung.culprit == hung.rank:
                    self._judge.excuse([rank for rank, _ in hung.waiting], now)
            told += [(self._ranks[event.rank].tell, event) for event in events]
            return told

    def _hear(self) -> list[tuple[Callable[[Finding], None], Finding]]:
        """What scripts tell their agent besides beats: limits that they worked out, and requests. Under the lock.

        What is wrong in it is passed over: its writer is the user's process.
        """
        with contextlib.suppress(BlockingIOError):
            while chunk := os.read(self._wake_read, PIPE_BYTES):
                self._heard += chunk
        *lines, rest = self._heard.split(b"\n")
        told: list[tuple[Callable[[Finding], None], Finding]] = []
        early = []
        for line in filter(None, lines):
            try:
                said = msgspec.json.decode(line, type=dict[str, Any])
            except msgspec.MsgspecError:
                continue
            rank = next(
                (rank for rank, one in self._ranks.items() if one.process.pid == said.get("pid")),
                None,
            )
            match said:
                case _ if rank is None:
                    early.append(line)
                case {"timeouts": dict(timeouts)}:
                    limits = {key: limit for key, limit in timeouts.items() if _is_limit(limit)}
                    if said.get("adds"):
                        limits = self._ranks[rank].timeouts | limits
                    self._ranks[rank].timeouts = limits
                    self._judge.set_timeouts(rank, limits, time.monotonic())
                case {"action": str(action), "reason": str(reason)} if (
                    action in WorkloadAction.__members__
                ):
                    request = ControlRequested(
                        rank, reason[:REASON_CHARS_MAX], WorkloadAction[action]
                    )
                    told.append((self._ranks[rank].tell, request))
        # A process may speak before it is added.
        self._heard = b"\n".join([*early, rest]) if len(self._ranks) < len(self._pages) else rest
        return told

    def _wake(self) -> None:
        with contextlib.suppress(BlockingIOError, OSError):
            os.write(self._wake_write, b"\n")


class Ending:
    """Ends a rank that hangs: stacks first, then who is to blame, then the signals.

    One that runs a restartable function (inprocess/) is asked to end that first, and killed if it does not.
    Under the monitor's lock, but for `write_reports`.
    """

    def __init__(self, termination_signal: int, kill_after_s: float) -> None:
        self._reports: list[tuple[int, str]] = []  # not written yet, and where
        self._signal = termination_signal
        self._kill_after_s = kill_after_s
        self._kills: dict[int, tuple[float, WatchedRank]] = {}

    def forget(self, rank: int) -> None:
        _, watched = self._kills.pop(rank, (0.0, None))
        if watched is not None and watched.reader.has_ended_function:
            watched.process.why_ended = ""  # what it died of came later

    def next_deadline(self) -> float | None:
        return min((at for at, _ in self._kills.values()), default=None)

    def tick(self, now: float) -> list[int]:
        """Kill whom the signal or the request did not end. Returns who has ended its function: its process goes on."""
        obeyed = []
        for rank, (at, watched) in list(self._kills.items()):
            if now >= at:
                del self._kills[rank]
                if watched.reader.has_ended_function:
                    watched.process.why_ended = ""
                    obeyed.append(rank)
                else:
                    _signal(watched, signal.SIGKILL)
        return obeyed

    def end(self, hung: hang.Hung, ranks: Mapping[int, WatchedRank]) -> RankHung:
        rank, watched = hung.rank, ranks[hung.rank]
        begun = time.monotonic()
        stacks = {rank: dump(watched.source, begun + DUMP_S)}
        others = [other for other in ranks if other != rank][:OTHERS_MAX]
        deadline = time.monotonic() + DUMP_OTHERS_S
        stacks |= dict(
            zip(others, dump_all([ranks[other].source for other in others], deadline), strict=True)
        )
        culprit, waiting = _blame(hung, stacks)
        event = RankHung(
            rank,
            hung.detail,
            clock=hung.clock,
            culprit=culprit,
            waiting=waiting,
            stacks=stacks,
            signal=self._signal,
            names={number: one.name for number, one in ranks.items()},
        )
        watched.process.why_ended = event.cause
        if watched.log_fd is not None:
            with contextlib.suppress(OSError):
                self._reports.append((os.dup(watched.log_fd), event.report()))
        ends_in_s = watched.reader.ask_to_end()
        if ends_in_s is None:
            _signal(watched, self._signal)
        _signal(watched, signal.SIGCONT)
        wait_s = self._kill_after_s if ends_in_s is None else ends_in_s + ASKED_S
        self._kills[rank] = time.monotonic() + wait_s, watched
        return event

    def write_reports(self) -> None:
        """Without the lock, and after the signals: a log on a file system that hangs holds up nobody else."""
        while self._reports:
            fd, text = self._reports.pop(0)
            try:
                with contextlib.suppress(OSError):  # a full disk, a reader that has gone
                    os.write(fd, text.encode())
            finally:
                os.close(fd)


def _blame(
    hung: hang.Hung, stacks: Mapping[int, str]
) -> tuple[int | None, tuple[tuple[int, str], ...]]:
    """The rank that the others wait for: as the pages say, else as the stacks say; None when neither does."""
    if hung.waiting or hung.blamed_by is not None:
        return hung.rank, hung.waiting
    verdicts = {rank: waits_for_others(text) for rank, text in stacks.items()}
    waiting = tuple(
        (rank, "a collective") for rank, waits in verdicts.items() if waits and rank != hung.rank
    )
    working = [rank for rank, waits in verdicts.items() if waits is False]
    if not waiting and not verdicts[hung.rank]:
        return (hung.rank if len(stacks) > 1 and None not in verdicts.values() else None), ()
    if hung.rank in working or (verdicts[hung.rank] is None and not working):
        return hung.rank, waiting
    return (working[0] if len(working) == 1 else None), waiting


def _signal(watched: WatchedRank, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        watched.process.signal_group(number)


def _writer_to(fd: int) -> int | None:
    """A descriptor of our own; to a pipe an open file of our own, that never blocks while the worker's does."""
    with contextlib.suppress(OSError):
        if stat.S_ISFIFO(os.fstat(fd).st_mode):
            return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        return os.dup(fd)
    return None


class PageReader:
    """One rank's page in the terms of core/hangs/hang.py. Take `now` before `read`: what it returns was true then or
    became so since."""

    def __init__(self, words: Words) -> None:
        self._words = words
        self._names: list[str] = []  # a row's name never changes
        self._is_asked = False

    def ask_to_end(self) -> float | None:
        """Ask for the end of the restartable function that runs there: how long that may take. None: there is none."""
        ends_ms = self._words[page.W_ENDS_MS]
        self._words[page.W_ASKED] = self._is_asked = ends_ms > 0
        return ends_ms / 1e3 if ends_ms else None

    @property
    def restarts_itself(self) -> bool:
        """A restartable function runs there: the process ends itself when that cannot be called again."""
        return self._words[page.W_ENDS_MS] > 0

    @property
    def has_ended_function(self) -> bool:
        """As it was asked to."""
        return self._is_asked and self._words[page.W_ASKED] == 0

    def read(self, state: str = "", cpu_s: float = 0.0) -> View:
        words = self._words
        count = min(words[page.W_ROWS], ROWS_MAX)
        while len(self._names) < count:
            self._names.append(page.read_name(words, len(self._names)))
        rows = words[ROWS : ROWS + count * ROW_WORDS].tolist()
        beat, beats, beat_longest = words[page.W_BEAT : page.W_BEAT_LONGEST + 1].tolist()
        outsides, outside_longest = words[page.W_OUT_COUNT : page.W_OUT_LONGEST + 1].tolist()
        seen: list[tuple[str, int, int]] = [
            (HEARTBEAT, beats, beat_longest),
            (OUTSIDE, outsides, outside_longest),
        ]
        sections: list[Section] = []
        closed: dict[int, int] = {}  # by thread, the last end of a section
        passed = 0
        for name, at in zip(self._names, range(0, len(rows), ROW_WORDS), strict=True):
            word, thread, flags, intervals, longest = rows[at : at + page.R_LONGEST + 1]
            seen.append((name, intervals, longest))
            if not word:
                continue
            closed.setdefault(thread, 0)
            waits = bool(flags & page.FLAG_WAITS)
            if word & 1:
                is_mixed, is_cold = bool(flags & page.FLAG_MIXED), not flags & page.FLAG_WARM
                is_judged = bool(flags & page.FLAG_JUDGED)
                sections.append(
                    Section(name, (word >> 1) / 1e9, thread, waits, is_mixed, is_cold, is_judged)
                )
            else:
                closed[thread] = max(closed[thread], word >> 1)
                passed = max(passed, word >> 1) if waits else passed
        observed: dict[str, Observed] = {}
        merge(
            observed,
            [(key, Observed(count, longest_ns / 1e9)) for key, count, longest_ns in seen if count],
        )
        return View(
            heartbeat_at=beat / 1e9 if beat else None,
            sections=tuple(sections),
            outside_since=_outside_since(sections, closed),
            passed_at=passed / 1e9 if passed else None,
            observed=observed,
            state=state,
            cpu_s=cpu_s,
            is_over=bool(words[page.W_FLAGS] & page.FLAG_OVER),
        )


def _outside_since(sections: list[Section], closed: dict[int, int]) -> float | None:
    """The training thread is the main one, or the first that used sections."""
    if not closed:
        return None
    thread = min(closed)
    if any(section.thread == thread for section in sections):
        return None
    return closed[thread] / 1e9


def _is_limit(value: Any) -> bool:
    return value is None or (type(value) in (int, float) and math.isfinite(value) and value > 0)
