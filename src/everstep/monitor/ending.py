"""Ends a rank that hangs: takes the stacks, works out who is to blame, and sends the signals.

A rank that runs an `es.restartable` function (inprocess/) is first asked to abort the current call
of that function. The rank is killed only if it fails to do so in time.
"""

import contextlib
import os
import signal
import time
from collections.abc import Mapping
from typing import NamedTuple

from everstep.core.hangs.hang import Hung
from everstep.core.hangs.stacks import waits_for_others
from everstep.monitor.events import RankHung
from everstep.monitor.processes import dump, dump_all
from everstep.monitor.watched_rank import WatchedRank

# The timeout for the hung rank's stack dump, which usually takes a few milliseconds. It is extended
# if the rank gets no CPU time (STARVED_S in processes.py).
DUMP_S = 0.2
# Up to OTHERS_MAX other ranks dump their stacks too. This is the timeout for all of them together.
DUMP_OTHERS_S = 0.02
OTHERS_MAX = 16
# The extra time that a rank gets to notice the request to abort its restartable function.
ASKED_S = 2.0


class _Kill(NamedTuple):
    """A SIGKILL due at time `at`, unless the rank exits or aborts its restartable function."""

    at: float
    watched: WatchedRank


class Ending:
    """Tracks the ranks that are being ended.

    Hold the monitor's lock when calling any method but `write_reports`.
    """

    def __init__(self, termination_signal: int, kill_after_s: float) -> None:
        self._signal = termination_signal
        self._kill_after_s = kill_after_s
        self._kills: dict[int, _Kill] = {}
        # The reports that are not written yet, as (duplicated descriptor of the rank's log, text).
        self._unwritten: list[tuple[int, str]] = []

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
            signal=self._signal,
            names={number: rank.name for number, rank in ranks.items()},
        )
        watched.process.why_ended = event.cause
        if watched.log_fd is not None:
            with contextlib.suppress(OSError):
                self._unwritten.append((os.dup(watched.log_fd), event.report()))
        # This is the time that the abort may take, or None if no restartable function is running.
        call_ends_in_s = watched.reader.ask_to_end()
        if call_ends_in_s is None:
            _signal(watched, self._signal)
            wait_s = self._kill_after_s
        else:
            wait_s = call_ends_in_s + ASKED_S
        # A stopped process can react to the signal or the request only after it is continued.
        _signal(watched, signal.SIGCONT)
        self._kills[hung.rank] = _Kill(time.monotonic() + wait_s, watched)
        return event

    def next_deadline(self) -> float | None:
        return min((kill.at for kill in self._kills.values()), default=None)

    def tick(self, now: float) -> list[int]:
        """Kill the ranks whose time is up, unless they have aborted their restartable function.

        Return the ranks that have aborted their function in time, and so were not killed.
        """
        obeyed = []
        for rank, kill in list(self._kills.items()):
            if now < kill.at:
                continue
            del self._kills[rank]
            if kill.watched.reader.has_ended_function:
                kill.watched.process.why_ended = ""
                obeyed.append(rank)
            else:
                _signal(kill.watched, signal.SIGKILL)
        return obeyed

    def forget(self, rank: int) -> None:
        """Forget a rank whose process has ended."""
        kill = self._kills.pop(rank, None)
        if kill is not None and kill.watched.reader.has_ended_function:
            # The rank had aborted its restartable function as asked, so something else ended it.
            kill.watched.process.why_ended = ""

    def write_reports(self) -> None:
        """Write the reports into the ranks' logs.

        Call this after the signals are sent, and without the monitor's lock. A write to a hung file
        system then blocks no other thread.
        """
        while self._unwritten:
            fd, text = self._unwritten.pop(0)
            try:
                # The disk may be full, or the log's reader may have gone.
                with contextlib.suppress(OSError):
                    os.write(fd, text.encode())
            finally:
                os.close(fd)


def _take_stacks(hung_rank: int, ranks: Mapping[int, WatchedRank]) -> dict[int, str]:
    stacks = {hung_rank: dump(ranks[hung_rank].source, time.monotonic() + DUMP_S)}
    others = [rank for rank in ranks if rank != hung_rank][:OTHERS_MAX]
    sources = [ranks[rank].source for rank in others]
    texts = dump_all(sources, time.monotonic() + DUMP_OTHERS_S)
    stacks.update(zip(others, texts, strict=True))
    return stacks


def _blame(hung: Hung, stacks: Mapping[int, str]) -> tuple[int | None, tuple[tuple[int, str], ...]]:
    """Return the culprit (the rank that others wait for), and (rank, where) for each waiting rank.

    `hung` lists the waiting ranks, judging by the `es.section` that each rank has recorded in its
    shared memory (page.py). If `hung` shows no waiting, the stack dumps decide. If the dumps are
    inconclusive too, the culprit is None.
    """
    # `blamed_by` is a rank that has run out of time while it waited for the hung rank.
    if hung.waiting or hung.blamed_by is not None:
        return hung.rank, hung.waiting
    # A rank's verdict is None if its stacks do not tell whether it waits.
    verdicts = {rank: waits_for_others(text) for rank, text in stacks.items()}
    waiters = [rank for rank, waits in verdicts.items() if waits and rank != hung.rank]
    working = [rank for rank, waits in verdicts.items() if waits is False]
    waiting = tuple((rank, "a collective") for rank in waiters)
    if not waiters and not verdicts[hung.rank]:
        # Nobody waits. Blame the hung rank if there are other ranks, and all stacks are conclusive.
        are_all_known = len(stacks) > 1 and None not in verdicts.values()
        return (hung.rank if are_all_known else None), ()
    # If the hung rank's stacks tell nothing and no other rank is seen to work, the others can only
    # be waiting for the hung rank.
    is_only_candidate = verdicts[hung.rank] is None and not working
    if hung.rank in working or is_only_candidate:
        return hung.rank, waiting
    return (working[0] if len(working) == 1 else None), waiting


def _signal(watched: WatchedRank, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        watched.process.signal_group(number)
