"""Watches the collectives of a script without an es.Manager, to name the rank behind a timeout.

This runs in the agent. While the workers make no step, the watch asks them whether a collective is
pending. If one stays so, the lighthouse compares the ranks of all nodes (core/hangs/inquiry.py).
The watch logs the result, and keeps it for the failure that follows when the collective times out.
It kills nothing.
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from everstep.core.hangs.collectives import Diagnosis, Presence, RankState
from everstep.core.hangs.inquiry import VALID_S, HangNotice, NodeRanks
from everstep.core.hangs.recent_steps import STEPS_AFTER_ABORT_MAX, RecentSteps
from everstep.core.rendezvous.node_messages import RoundInfo
from everstep.link.node import NodeClient
from everstep.monitor.collective_probe import CollectiveProbe

POLL_S = 0.4
ANSWER_TIMEOUT_S = 1.0
ANSWER_POLL_S = 0.02
# A rank's state is read once its collective has been pending for this long. It is read earlier if
# the collective's timeout, or the *stall limit* (the time without a step that is a stall), is
# short.
READ_AFTER_S = 10.0
# The lighthouse is asked at this share of the collective's timeout, or at half the stall limit.
# The diagnosis is logged at twice that time.
ASK_AT_TIMEOUT_SHARE = 1 / 4
# From this long before a timeout on, the diagnosis no longer changes: the timeout makes other
# collectives fail, and then the ranks that have waited seem to be missing too.
FREEZE_BEFORE_S = 1.5
# NCCL's watchdog may take minutes to end a process. After this time the script must have caught
# the timeout.
FROZEN_FOR_S = 900.0

log = logging.getLogger("everstep.monitor")


class _Received(NamedTuple):
    """The content of the latest HangNotice, and when it arrived."""

    diagnosis: Diagnosis | None = None
    at: float = -math.inf
    # Each rank of this node had made this many steps then.
    steps: tuple[int, ...] = ()

    def has_timed_out(self, now: float) -> bool:
        """Return whether the collective was still stuck when its timeout ran out."""
        if self.diagnosis is None or self.diagnosis.times_out_in_s > VALID_S:
            return False
        times_out_at = self.at + self.diagnosis.times_out_in_s
        return times_out_at - FREEZE_BEFORE_S <= now < times_out_at + FROZEN_FOR_S


class CollectiveWatch:
    """Watches the workers of one attempt on this node. Any thread may use it while `run` runs."""

    def __init__(self, client: NodeClient, round_: RoundInfo) -> None:
        self._client = client
        self._round = round_
        self._probes: dict[int, CollectiveProbe] = {}
        self._exited: set[int] = set()
        self._steps: list[int] = []
        self._recent: dict[int, RecentSteps] = {}
        # The ranks that were ended for a stall, although nothing shows that they have caused it.
        self.ended_without_proof: set[int] = set()
        # When each rank was last seen in a long wait.
        self._waited_at: dict[int, float] = {}
        self._received = _Received()
        # The culprits of the diagnosis that was logged, or None if there is none.
        self._logged: tuple[int, ...] | None = None

    def add(self, rank: int, probe: CollectiveProbe) -> None:
        self._probes[rank] = probe
        self._recent[rank] = RecentSteps(time.monotonic())

    def note_exit(self, rank: int) -> None:
        self._exited.add(rank)

    def on_notice(self, notice: HangNotice) -> None:
        """Store the lighthouse's diagnosis, unless the stored one's collective has timed out."""
        now = time.monotonic()
        if notice.round == str(self._round.round) and not self._received.has_timed_out(now):
            self._received = _Received(notice.diagnosis, now, tuple(self._steps))

    @property
    def diagnosis(self) -> Diagnosis | None:
        """Why the job's ranks are waiting or have timed out, if that is known."""
        received = self._received
        now = time.monotonic()
        is_valid = now < received.at + VALID_S or received.has_timed_out(now)
        return received.diagnosis if is_valid else None

    @property
    def timeout(self) -> Diagnosis | None:
        """The diagnosis of a collective that has timed out, on this node or on another."""
        received = self._received
        return received.diagnosis if received.has_timed_out(time.monotonic()) else None

    def culprit_here(self, diagnosis: Diagnosis | None) -> int | None:
        """Return the rank of this node that the others wait for, if there is one."""
        culprits = () if diagnosis is None else diagnosis.culprits
        return next((rank for rank in culprits if rank in self._probes), None)

    def is_waiting(self, rank: int) -> bool:
        """Return whether the rank is in a long wait for other ranks, or was a moment ago."""
        return time.monotonic() < self._waited_at.get(rank, -math.inf) + VALID_S

    def may_have_timed_out(self, rank: int, at: float) -> bool:
        """Return False only if the rank is known to have been stepping as usual at this time."""
        return rank not in self._recent or self._recent[rank].was_stalled(at)

    def has_stepped(self, rank: int) -> bool:
        return rank in self._recent and self._recent[rank].steps > 0

    def run(self, is_over: threading.Event, stall_limit_s: Callable[[], float | None]) -> None:
        """Poll until `is_over`. While `stall_limit_s` returns None, the workers are left alone."""
        try:
            while not is_over.wait(POLL_S):
                for rank, probe in self._probes.items():
                    self._recent[rank].note(probe.steps, time.monotonic())
                if (limit_s := stall_limit_s()) is not None:
                    self._poll(limit_s)
                    self._log(limit_s)
        finally:
            for probe in self._probes.values():
                probe.close()

    def _poll(self, stall_limit_s: float) -> None:
        now = time.monotonic()
        steps = [probe.steps for probe in self._probes.values()]
        have_all_stepped = all(map(int.__ne__, steps, self._steps, strict=False))
        self._steps = steps
        # A recent HangNotice means that the lighthouse wants the states of this node's ranks.
        is_asked = now < self._received.at + VALID_S
        if have_all_stepped and not is_asked:
            # The diagnosis must outlast the steps of a rank that NCCL's abort has released.
            since_notice = map(int.__sub__, steps, self._received.steps, strict=False)
            if all(count > STEPS_AFTER_ABORT_MAX for count in since_notice):
                self._received = _Received()
            return
        states = self._read_states(min(READ_AFTER_S, stall_limit_s / 4), is_asked=is_asked)
        has_long_wait = False
        for state in states:
            for pending in state.long_waits:
                self._waited_at[state.rank] = now
                ask_at_s = min(ASK_AT_TIMEOUT_SHARE * pending.timeout_s, stall_limit_s / 2)
                has_long_wait |= pending.waited_s >= ask_at_s
        if has_long_wait or is_asked:
            report = NodeRanks(
                round=str(self._round.round),
                nodes=self._round.size,
                ranks=tuple(states),
                has_long_wait=has_long_wait,
            )
            self._client.tell_ranks(report)

    def _read_states(self, after_s: float, *, is_asked: bool) -> list[RankState]:
        """Return the states that are known.

        Only the workers' counters are read, unless a rank seems stuck or the lighthouse has asked
        for the states (`is_asked`).
        """
        exited = set(self._exited)
        probes = [probe for rank, probe in self._probes.items() if rank not in exited]
        with_state = is_asked or any(probe.may_be_stuck(after_s) for probe in probes)
        asked = [probe for probe in probes if probe.has_answered]
        now = time.monotonic()
        for probe in asked:
            probe.request(now, with_state=with_state)
        while time.monotonic() < now + ANSWER_TIMEOUT_S and not all(p.has_answered for p in asked):
            time.sleep(ANSWER_POLL_S)
        states = [state for probe in probes if (state := probe.read(time.monotonic()))]
        return states + [RankState(rank=rank, presence=Presence.EXITED) for rank in exited]

    def _log(self, stall_limit_s: float) -> None:
        """Log a diagnosis once, and again if it finds other culprits."""
        diagnosis = self.diagnosis
        if diagnosis is None:
            self._logged = None
            return
        is_due = diagnosis.waited_s >= min(stall_limit_s, diagnosis.times_out_in_s)
        is_new = self._logged is None or diagnosis.culprits not in ((), self._logged)
        if is_due and is_new:
            self._logged = diagnosis.culprits
            log.warning(
                "%s. The wait has lasted %.0f s, and times out in %.0f s",
                diagnosis.text,
                diagnosis.waited_s,
                diagnosis.times_out_in_s,
            )
