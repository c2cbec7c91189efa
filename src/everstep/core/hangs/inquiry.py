"""Gathers the ranks' states at the lighthouse while a collective is stuck, and diagnoses them.

A node whose rank has waited for long sends NodeRanks. The lighthouse then sends a HangNotice to all
nodes of that group, and each answers with NodeRanks of its own. This repeats once a second, until
no node reports a long wait any more. Without a long wait, neither message is sent.

So every node knows the Diagnosis before the collective times out. Afterwards would be too late:
NCCL's watchdog aborts the process, and Gloo records a failed collective as completed.
"""

import math
from typing import NamedTuple

import msgspec

from everstep.core.hangs.collectives import Diagnosis, RankState, diagnose

NOTICE_EVERY_S = 1.0
# A report or a notice holds for this long. It scales with the network, and not with the job.
VALID_S = 4.0


class NodeRanks(msgspec.Struct, frozen=True, kw_only=True):
    """The states of one node's ranks, in a rendezvous round of `nodes` nodes."""

    round: str
    nodes: int
    ranks: tuple[RankState, ...]
    # One of these ranks has waited for so long that the node asks for a diagnosis.
    has_long_wait: bool


class HangNotice(msgspec.Struct, frozen=True, tag="hang_notice"):
    """The lighthouse asks the nodes of this round for NodeRanks, and says what it knows so far."""

    round: str
    diagnosis: Diagnosis | None = None


class _Report(NamedTuple):
    node: str
    ranks: tuple[RankState, ...]
    at: float


class Inquiry:
    """Follows one group's reports. A report costs O(1), and a notice O(ranks)."""

    def __init__(self) -> None:
        self._round = ""
        self._reports: dict[int, _Report] = {}
        self._opened_at = -math.inf
        self._open_until = -math.inf
        self._noticed_at = -math.inf
        self._diagnosis: Diagnosis | None = None

    def receive(self, link: int, node: str, report: NodeRanks, now: float) -> HangNotice | None:
        """Note the report of the node on this link. Return a notice for all nodes if one is due."""
        if now >= self._open_until or report.round != self._round:
            if not report.has_long_wait:
                return None
            self._round = report.round
            self._reports = {}
            self._opened_at = now
            self._diagnosis = None
        if report.has_long_wait:
            self._open_until = now + VALID_S
        is_last_answer = link not in self._reports and len(self._reports) + 1 == report.nodes
        self._reports[link] = _Report(node, report.ranks, now)
        if now < self._noticed_at + NOTICE_EVERY_S and not is_last_answer:
            return None
        self._noticed_at = now
        if len(self._reports) >= report.nodes or now >= self._opened_at + VALID_S:
            self._diagnose(now)
        return HangNotice(self._round, self._diagnosis)

    def _diagnose(self, now: float) -> None:
        self._reports = {link: it for link, it in self._reports.items() if now < it.at + VALID_S}
        states = {state.rank: state for it in self._reports.values() for state in it.ranks}
        nodes = {state.rank: it.node for it in self._reports.values() for state in it.ranks}
        self._diagnosis = diagnose(states, nodes)

    def diagnosis(self, now: float) -> Diagnosis | None:
        return self._diagnosis if now < self._open_until else None

    def link_of_culprit(self, now: float) -> int | None:
        """Return the link of the node that the others wait for, or None if that is unknown."""
        diagnosis = self.diagnosis(now)
        if diagnosis is None or not diagnosis.culprits:
            return None
        for link, report in self._reports.items():
            if any(state.rank in diagnosis.culprits for state in report.ranks):
                return link
        return None
