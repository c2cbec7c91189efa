"""Lets the agent kill a hung rank: dumps the stacks, finds the root cause, and sends signals.

A rank that runs an `es.restartable` function (inprocess/) is first asked to abort the current call
of that function. The rank is killed only if it fails to do so in time.

Before either, a rank with a Checkpointer is asked to save the job's state (saves.py). It does so
only if its group may be the last that has the state.
"""

import contextlib
import logging
import os
import signal
import time
from collections.abc import Mapping
from typing import NamedTuple

from everstep.core.hangs.findings import Hung
from everstep.core.hangs.stacks import waits_for_others
from everstep.logs import write_line
from everstep.monitor.events import RankHung
from everstep.monitor.processes import dump, dump_all
from everstep.monitor.watched_rank import WatchedRank

# How long to wait for the hung rank's stacks. A dump usually takes a few milliseconds. If the rank
# gets no CPU time, `dump` waits longer than this.
DUMP_TIMEOUT_S = 0.2
# Up to this many other ranks dump their stacks too, all within one OTHER_DUMPS_TIMEOUT_S.
OTHER_RANKS_MAX = 16
OTHER_DUMPS_TIMEOUT_S = 0.02
# The extra time that a rank gets to notice the request to abort its restartable function.
ABORT_GRACE_S = 2.0
# A rank has this long to notice the request to save. The agent polls for its answer at this
# interval.
SAVE_GRACE_S = 3.0
SAVE_POLL_S = 0.1


class _Kill(NamedTuple):
    """A rank that is to be ended, and its deadline to save, to abort its function or to exit."""

    deadline: float
    watched: WatchedRank


class _Blame(NamedTuple):
    # The rank that the others wait for, or None if that is unknown.
    culprit: int | None
    # Each rank that waits, and where it does.
    waiting: tuple[tuple[int, str], ...]


class _Report(NamedTuple):
    # A duplicate of the rank's log descriptor, since the original is closed when the rank ends.
    # `write_reports` closes the duplicate.
    log_fd: int
    lines: list[str]


class RankTerminator:
    """Tracks the ranks that are being ended.

    Hold the monitor's lock when calling any method but `write_reports`.
    """

    def __init__(self, termination_signal: int, kill_after_s: float) -> None:
        self._termination_signal = termination_signal
        self._kill_after_s = kill_after_s
        # These ranks were asked to save, and have got no signal yet.
        self._pending_saves: dict[int, _Kill] = {}
        # These get SIGKILL, unless they exit or abort their restartable function first.
        self._pending_kills: dict[int, _Kill] = {}
        self._unwritten_reports: list[_Report] = []

    def end(self, hung: Hung, ranks: Mapping[int, WatchedRank]) -> RankHung:
        """Begin to end the rank that hangs, and return what was found out about it."""
        watched = ranks[hung.rank]
        stacks = _take_stacks(hung.rank, ranks)
        culprit, waiting = _blame(hung, stacks)
        event = RankHung(
            hung.rank,
            hung.detail,
            clock=hung.clock,
            culprit=culprit,
            waiting=waiting,
            stacks=stacks,
            signal=self._termination_signal,
            names={number: rank.name for number, rank in ranks.items()},
        )
        watched.process.why_ended = event.cause
        watched.process.has_hung = True
        if watched.log_fd is not None:
            with contextlib.suppress(OSError):
                self._unwritten_reports.append(_Report(os.dup(watched.log_fd), event.report()))
        if watched.reader.request_save():
            _send_signal(watched, signal.SIGCONT)
            self._pending_saves[hung.rank] = _Kill(time.monotonic() + SAVE_GRACE_S, watched)
        else:
            self._signal(hung.rank, watched)
        return event

    def _signal(self, rank: int, watched: WatchedRank) -> None:
        """Ask the rank to abort its restartable function, or signal it. Schedule its SIGKILL."""
        abort_timeout_s = watched.reader.request_abort()
        if abort_timeout_s is None:
            # The rank runs no restartable function.
            _send_signal(watched, self._termination_signal)
            wait_s = self._kill_after_s
        else:
            wait_s = abort_timeout_s + ABORT_GRACE_S
        # A stopped process can react to the signal or the request only after it is continued.
        _send_signal(watched, signal.SIGCONT)
        self._pending_kills[rank] = _Kill(time.monotonic() + wait_s, watched)

    def next_deadline(self) -> float | None:
        deadlines = [kill.deadline for kill in self._pending_kills.values()]
        if self._pending_saves:
            deadlines.append(time.monotonic() + SAVE_POLL_S)
        return min(deadlines, default=None)

    def tick(self, now: float) -> list[int]:
        """Kill the ranks whose time is up, unless they have aborted their restartable function.

        Return the ranks that have aborted their function in time, and so were not killed.
        """
        for rank, (deadline, watched) in list(self._pending_saves.items()):
            has_time = now < deadline or watched.reader.is_saving(now)
            if watched.reader.has_answered_save_request or not has_time:
                del self._pending_saves[rank]
                self._signal(rank, watched)
        spared = []
        for rank, kill in list(self._pending_kills.items()):
            if now < kill.deadline:
                continue
            del self._pending_kills[rank]
            if kill.watched.reader.has_aborted_function:
                kill.watched.process.why_ended = ""
                kill.watched.process.has_hung = False
                spared.append(rank)
            else:
                _send_signal(kill.watched, signal.SIGKILL)
        return spared

    def forget(self, rank: int) -> None:
        """Forget a rank whose process has ended."""
        self._pending_saves.pop(rank, None)
        kill = self._pending_kills.pop(rank, None)
        if kill is not None and kill.watched.reader.has_aborted_function:
            # The rank had aborted its restartable function as asked, so something else ended it.
            kill.watched.process.why_ended = ""
            kill.watched.process.has_hung = False

    def write_reports(self) -> None:
        """Write the reports into the ranks' logs.

        Call this after the signals are sent, and without the monitor's lock. A write to a hung file
        system then blocks no other thread.
        """
        while self._unwritten_reports:
            fd, lines = self._unwritten_reports.pop(0)
            try:
                for line in lines:
                    write_line(logging.WARNING, line, fd)
            finally:
                os.close(fd)


def _take_stacks(hung_rank: int, ranks: Mapping[int, WatchedRank]) -> dict[int, str]:
    stacks = {hung_rank: dump(ranks[hung_rank].stack_source, time.monotonic() + DUMP_TIMEOUT_S)}
    others = [rank for rank in ranks if rank != hung_rank][:OTHER_RANKS_MAX]
    sources = [ranks[rank].stack_source for rank in others]
    texts = dump_all(sources, time.monotonic() + OTHER_DUMPS_TIMEOUT_S)
    stacks.update(zip(others, texts, strict=True))
    return stacks


def _blame(hung: Hung, stacks: Mapping[int, str]) -> _Blame:
    """Work out who waits for whom.

    The *hung* rank is the one whose time has run out, and it need not be the culprit. Suppose rank
    1 is stuck in its data loader, and rank 0 waits for it in an all-reduce. Rank 0 may reach its
    limit first. The stacks then show that only rank 1 is outside of a collective, so it is blamed.
    The report then names rank 1, but the signals still go to rank 0.
    """
    # The stacks are not needed if another rank is already known to wait for the hung rank.
    # `hung.waiting` lists such ranks, and `hung.uses_limit_of` is such a rank too.
    is_known_to_be_waited_for = bool(hung.waiting) or hung.uses_limit_of is not None
    if is_known_to_be_waited_for:
        return _Blame(hung.rank, hung.waiting)
    waits_by_rank = {rank: waits_for_others(text) for rank, text in stacks.items()}
    # A rank is "working" if it does not wait for other ranks, even if it is stuck in a data loader,
    # for example. It is "unknown" if it has given no stack of its main thread.
    in_collective = [rank for rank, waits in waits_by_rank.items() if waits]
    working = [rank for rank, waits in waits_by_rank.items() if waits is False]
    unknown = [rank for rank, waits in waits_by_rank.items() if waits is None]
    if not in_collective:
        # No rank is seen to wait. Blame the hung rank, unless it is alone or some rank is unknown.
        is_conclusive = len(stacks) > 1 and not unknown
        return _Blame(hung.rank if is_conclusive else None, waiting=())
    waiting = tuple((rank, "a collective") for rank in in_collective if rank != hung.rank)
    # Some ranks wait. If the hung rank has given no stack, and no other rank is seen to work, they
    # presumably wait for the hung rank.
    is_only_candidate = hung.rank in unknown and not working
    if hung.rank in working or is_only_candidate:
        return _Blame(hung.rank, waiting)
    if len(working) == 1:
        return _Blame(working[0], waiting)
    return _Blame(None, waiting)


def _send_signal(watched: WatchedRank, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        watched.process.signal_group(number)
