"""One rendezvous: the nodes of one (job, group) agree on who takes part, on their ranks, and on the store's address.

This file tracks which nodes are here, have died or have come back. rounds.py has what they agree on. Nothing is
journalled. After a restart of the lighthouse the nodes say which round they are in (NodeHello), and it is restored from
that. No new round begins until `return_timeout_s` have passed.

A world may be regrouped: it is closed, and its nodes go on as replica groups. They stay connected here, where seats.py
numbers them. So a node that comes later with the same command hears at once that there is no world to join.
"""

import itertools
import math

import msgspec

from everstep.core.lighthouse.failure_detector import LATENESS_MIN_S, Suspicion
from everstep.core.messages import Cause, Close, Effect, LinkClosed, Log, Publish, SendToNodes
from everstep.core.rendezvous.node_messages import (
    CloseRendezvous,
    ExcludeNode,
    FromNode,
    JoinRound,
    LeaveRendezvous,
    NodeHello,
    NodeRefusal,
    NodeRefused,
    NodesExcluded,
    NodeStands,
    NodeWelcome,
    RankReport,
    RendezvousClosed,
    StoreHosted,
)
from everstep.core.rendezvous.rendezvous_nodes import (
    ROUNDS_MAX,
    Exclusions,
    Node,
    NodeRoster,
    RendezvousConfig,
    Vacancies,
    event_of,
)
from everstep.core.rendezvous.rounds import Rounds, Stage
from everstep.core.rendezvous.seats import Seats
from everstep.core.status.events import EventKind, JobEvent
from everstep.core.types import Newest, RendezvousRound

__all__ = [
    "LinkClosed",
    "NodeMessage",
    "RendezvousConfig",
    "RendezvousEvent",
    "RendezvousMachine",
    "Stage",
]

FINISHED = "every node has finished"  # why a rendezvous was closed by itself
REGROUPED = "each node is a replica group"
_WORLD_RUNS = (
    "other nodes run this job as one world: start all nodes with the same --replica-groups, or "
    "give this job another --rdzv-id"
)
REASON_CHARS_MAX = 200
CONTENDERS_MAX = 1000
MACHINES_MAX = 8  # that are named to people


class NodeMessage(msgspec.Struct, frozen=True):
    link: int
    message: FromNode


class AdmitNode(msgspec.Struct, frozen=True):
    """The operator lets an excluded node in again. Sent to the rendezvous of every group of the job."""

    node: str


RendezvousEvent = NodeMessage | LinkClosed | AdmitNode


class RendezvousMachine:
    """The state machine of one rendezvous. The caller numbers the links and never reuses a number."""

    def __init__(
        self,
        config: RendezvousConfig,
        exclusions: Exclusions | None = None,
        vacancies: Vacancies | None = None,
    ) -> None:
        self._config = config
        self._vacancies = vacancies if vacancies is not None else Vacancies()
        self._exclusions = exclusions if exclusions is not None else Exclusions()
        self._exclusions_told = self._exclusions.version
        self._roster = NodeRoster(config)
        self._rounds = Rounds(config, self._roster)
        self._seats: Seats | None = None  # unless it is regrouped
        # By nonce, processes with the node_id of another one. A word of that one from then on proves that it lives.
        self._judged_at: dict[str, float] = Newest(CONTENDERS_MAX)
        self._settled_at = 0.0
        # until then, nodes of a round of before may come back
        self._return_until: float | None = None
        self._wake_at = math.inf  # when a node is given up, if nothing is heard until then
        self._closed: str | None = None  # why
        self._closed_until: float | None = None
        self._ended: dict[str, None] = {}  # nodes that knew of it, and have gone

    def start(self, now: float) -> list[Effect]:
        self._settled_at = now + self._config.return_timeout_s
        if self._config.is_return:
            self._return_until = self._settled_at
        return []

    def receive(self, event: RendezvousEvent, now: float) -> list[Effect]:
        if isinstance(event, NodeMessage):
            out = self._message(event.link, event.message, now)
        elif isinstance(event, AdmitNode):
            is_new = self._exclusions.admit(event.node)  # else another group's machine has done it
            out = (
                [Publish(JobEvent(kind=EventKind.NODE_ADMITTED, node=event.node))] if is_new else []
            )
        else:
            self._roster.link_closed(event.link, event.detail or "its link closed", now)
            out = []
        return out + self._tell_excluded() + self.tick(now)

    def tick(self, now: float) -> list[Effect]:
        self._forgive_own_lateness(now)
        out: list[Effect] = []
        for lost in self._roster.detector.expire(now):
            if isinstance(lost, Suspicion):
                out += self._lose(lost, now)
        if (
            self._rounds.host_until is not None
            and now >= self._rounds.host_until
            and self._rounds.host is not None
        ):
            detail = f"it opened no store for the round within {self._config.host_timeout_s:g} s"
            out += self._lose(Suspicion(self._rounds.host, Cause.NO_READY, detail), now)
        if self._return_until is not None and now >= self._return_until:
            self._return_until = None
            if self._rounds.is_short:
                missing = self._rounds.size - len(self._rounds.ranks)
                out += self._rounds.dissolve(
                    f"{missing} nodes did not come back after a restart of the lighthouse"
                )
            out += self._judge("its nodes are back")
        if self._closed_until is not None and now >= self._closed_until:
            self._reopen()
        if self._return_until is None and self._closed is None:
            out += self._rounds.form(now)
            out += self._send_where_needed(now)
        if self._return_until is None and self._seats is not None:
            out += self._seats.give(now)
        return out + self._rounds.tell_waiting()

    def next_deadline(self) -> float | None:
        waits = [self._roster.detector.next_deadline(), self._rounds.host_until, self._return_until]
        self._wake_at = min((d for d in waits if d is not None), default=math.inf)
        deadlines = [*waits, self._closed_until]
        if self._return_until is None and self._closed is None:
            deadlines.append(self._rounds.next_forming_deadline())
        if self._return_until is None and self._seats is not None:
            deadlines.append(self._seats.next_deadline())
        return min((d for d in deadlines if d is not None), default=None)

    def _forgive_own_lateness(self, now: float) -> None:
        """While this process was stopped it heard nobody. The detector allows for that by itself."""
        lateness = now - self._wake_at
        if lateness < LATENESS_MIN_S:
            return
        self._wake_at, more_s = math.inf, lateness + LATENESS_MIN_S
        if self._rounds.host_until is not None:
            self._rounds.host_until += more_s
        if self._return_until is not None:
            self._return_until += more_s

    @property
    def is_idle(self) -> bool:
        """No node is here, and nothing is remembered that one could ask for."""
        return not self._roster.nodes and self._closed is None and self._return_until is None

    def status(self) -> dict[str, object]:
        """Plain JSON values, for people."""
        nodes = (
            self._roster.nodes.get(node_id)
            for node_id in itertools.islice(self._rounds.ranks, MACHINES_MAX)
        )
        specs = [node.spec for node in nodes if node is not None]
        return {
            **self._rounds.status(),
            "machines": [spec.excluded_as for spec in specs],
            "restarts_max": max((spec.max_restarts for spec in specs), default=0),
            "nodes": len(self._roster.nodes),
            "closed": self._closed,
        }

    def _message(self, link: int, message: FromNode, now: float) -> list[Effect]:
        if isinstance(message, NodeHello):
            return self._hello(link, message, now)
        node = self._roster.on(link)
        if node is None:
            return []  # of one that was refused, and has not read it yet
        self._roster.detector.heard(node.spec.node_id, now)
        node.heard_at = now
        out: list[Effect] = []
        match message:
            case JoinRound(known, restarts):
                node.restarts = max(node.restarts, min(restarts, ROUNDS_MAX))
                if why := self._exclusions.why(node.spec.excluded_as):
                    return [
                        _refusal(link, NodeRefusal.EXCLUDED, why),
                        *self._remove(node, "it is excluded", now),
                    ]
                out += self._join(node, known)
            case ExcludeNode(reason):
                out += self._exclude(node.spec.excluded_as, reason)
            case NodeStands(round_, health) if self._rounds.is_in(node.spec.node_id, round_):
                node.health = health
                out += self._judge(f"node {node.spec.node_id} is {health.value}")
            case StoreHosted(round_, address):
                out += self._rounds.hosted(node, round_, address)
            case LeaveRendezvous(reason):
                out += self._remove(
                    node, f"it left: {reason[:REASON_CHARS_MAX]}" if reason else "it left", now
                )
                if self._exclusions.why(node.spec.excluded_as):
                    # it will not be back
                    self._vacancies.tell(self._config.group, self._rounds.lacking(), -math.inf)
                elif not self._roster.nodes:
                    self._rounds.wanted = 0  # nobody is to take its place
            case CloseRendezvous(regroups=True):
                out += self._regroup()
            case CloseRendezvous(reason) if self._seats and self._seats.has(node.spec.node_id):
                out += self._seats.end(reason[:REASON_CHARS_MAX])
            case CloseRendezvous(reason):
                out += self._close(f"node {node.spec.node_id}: {reason[:REASON_CHARS_MAX]}")
            case RankReport():
                out.append(event_of(message, node.spec.node_id, self._config.group))
        return out

    def _hello(self, link: int, hello: NodeHello, now: float) -> list[Effect]:
        spec = hello.node
        out: list[Effect] = []
        if hello.lighthouse not in ("", self._config.life):
            for excluded in hello.excluded:  # as an earlier start of the lighthouse told it
                self._exclusions.add(excluded.machine, excluded.reason)
        if why := self._exclusions.come(spec, now):
            out += self._exclude(spec.excluded_as, why)
        wants_seat = hello.wish is not None and hello.wish.seat is None
        if (hello.is_joining or wants_seat) and (why := self._exclusions.why(spec.excluded_as)):
            return [*out, _refusal(link, NodeRefusal.EXCLUDED, why)]
        old = self._roster.nodes.get(spec.node_id)
        if old is not None and old.spec.nonce != spec.nonce:
            if old.link is not None and old.link != link:
                return self._contend(old, link, hello, now)
            out += self._lose(
                Suspicion(spec.node_id, Cause.SUPERSEDED, "a new process has its node_id"), now
            )
        if flaw := self._roster.flaw(hello):
            return [*out, _refusal(link, NodeRefusal.BAD_CONFIG, flaw)]
        if wants_seat and self._closed is None and self._rounds.stage is Stage.COMPLETE:
            return [*out, _refusal(link, NodeRefusal.BAD_CONFIG, _WORLD_RUNS)]
        if spec.node_id not in self._roster.nodes:
            out.append(Log("node came", {"group": self._config.group, "node": spec.node_id}))
        node = self._roster.register(spec, link, now)
        node.restarts = max(node.restarts, hello.restarts)
        out.append(
            SendToNodes(NodeWelcome(self._config.life, self._config.heartbeat_interval_s), (link,))
        )
        if self._exclusions.nodes:
            out.append(SendToNodes(NodesExcluded(self._exclusions.nodes), (link,)))
        if hello.lighthouse not in ("", self._config.life) and now < self._settled_at:
            # this lighthouse has lost its memory: others will come back too
            self._return_until = self._settled_at
        if hello.wish is None:
            return out + self._go_on(node, hello, now)
        out += self._regroup()
        assert self._seats is not None
        return out + self._seats.come(spec, hello.wish)

    def _regroup(self) -> list[Effect]:
        """Close the world, also if it was closed for another reason, and number its nodes."""
        self._closed_until = None
        if self._seats is not None:
            return []
        self._seats = self._make_seats()
        self._closed, self._rounds.is_closed = REGROUPED, True
        return self._rounds.close(REGROUPED, is_regrouped=True)

    def _make_seats(self) -> Seats:
        return Seats(self._roster)

    def _tell_closed(self, node: Node) -> Effect:
        assert self._closed is not None
        closed = RendezvousClosed(self._closed, is_regrouped=self._seats is not None)
        return SendToNodes(closed, self._roster.links([node.spec.node_id]))

    def _go_on(self, node: Node, hello: NodeHello, now: float) -> list[Effect]:
        """Continue from where this node was when its link or the lighthouse failed."""
        out: list[Effect] = []
        # it is about to join
        is_new = hello.is_joining or (hello.last is None and not hello.is_closed)
        if is_new and node.spec.node_id in self._ended and len(self._roster.nodes) == 1:
            # a node that saw the end is started again, and nobody is left of before: a new run
            self._reopen()
        if hello.is_closed:
            out += self._close("closed before the lighthouse was started again")
        elif self._closed is not None and not hello.is_joining:
            out.append(self._tell_closed(node))
        last = hello.last
        if last is not None:
            self._rounds.heard_of(last.round)
            if hello.is_member and self._rounds.is_in(node.spec.node_id, last.round):
                out += self._rounds.tell(node)
            elif hello.is_member:
                out += self._rounds.take_up(node, last, self._return_until is not None)
            elif self._return_until is not None:
                self._rounds.remember(node, last)
        if hello.is_joining:
            out += (
                self._join(node, last.round, last.rank)
                if last is not None
                else self._join(node, None)
            )
        if self._return_until is not None and self._rounds.are_all_back:
            self._return_until, self._settled_at = None, now
        return out + self._judge("its nodes are back")

    def _exclude(self, name: str, reason: str) -> list[Effect]:
        if not self._exclusions.add(name, reason):
            return [
                Log("node not excluded", {"node": name, "why": "it is already, or too many are"})
            ]
        event = JobEvent(
            kind=EventKind.NODE_EXCLUDED,
            group=self._config.group,
            node=name,
            evidence=reason[:REASON_CHARS_MAX],
        )
        return [Publish(event)]

    def _tell_excluded(self) -> list[Effect]:
        if self._exclusions_told == self._exclusions.version:
            return []
        self._exclusions_told = self._exclusions.version
        links = self._roster.links(self._roster.nodes)
        return [SendToNodes(NodesExcluded(self._exclusions.nodes), links)] if links else []

    def _join(
        self, node: Node, known: RendezvousRound | None, rank: int | None = None
    ) -> list[Effect]:
        if self._closed is not None:
            return [self._tell_closed(node)]
        return self._rounds.join(node, known, rank)

    def _close(self, why: str) -> list[Effect]:
        if self._closed is not None:
            return []
        self._closed, self._rounds.is_closed = why, True
        self._vacancies.tell(self._config.group, 0, 0.0)
        return self._rounds.close(why)

    def _send_where_needed(self, now: float) -> list[Effect]:
        """A node that waits here in vain goes to a group that lacks one."""
        group, node = self._config.group, self._rounds.idle_node()
        self._vacancies.tell(group, self._rounds.lacking(), now)
        needed_in = (
            self._vacancies.take(group, node.spec.last_call_s, now) if node is not None else None
        )
        if node is None or node.link is None or needed_in is None:
            return []
        out: list[Effect] = [_refusal(node.link, NodeRefusal.NEEDED_ELSEWHERE, needed_in)]
        out += self._remove(node, f"group {needed_in} lacks a node", now)
        self._vacancies.tell(group, self._rounds.lacking(), now)
        return out

    def _judge(self, why: str) -> list[Effect]:
        """See whether the round can go on or is finished. It waits while nodes may still come back."""
        if self._return_until is not None or self._closed is not None:
            return []
        out = self._rounds.judge(why)
        return out + (self._close(FINISHED) if self._rounds.is_finished else [])

    def _reopen(self) -> None:
        self._closed, self._closed_until, self._rounds.is_closed = None, None, False
        self._ended.clear()
        self._seats = None

    def _contend(self, old: Node, link: int, hello: NodeHello, now: float) -> list[Effect]:
        """Another process has this node_id. This one asks again until that one is heard of, or is given up."""
        node_id, nonce = hello.node.node_id, hello.node.nonce
        if nonce not in self._judged_at:
            self._judged_at[nonce] = now + self._config.heartbeat_interval_s
        if old.heard_at < self._judged_at[nonce]:
            return [
                Close(
                    link,
                    f"node id {node_id} is connected from another process; checking that it lives",
                )
            ]
        taken = f"node id {node_id} belongs to another live process of group {hello.group!r}"
        return [
            _refusal(link, NodeRefusal.NODE_ID_TAKEN, f"{taken}: give each node an id of its own")
        ]

    def _lose(self, lost: Suspicion[str], now: float) -> list[Effect]:
        """The node is dead, as far as we can tell. If it was only silent, it is told when it comes back."""
        node = self._roster.nodes.get(lost.member)
        if node is None:
            return []
        self._exclusions.lose(node.spec, f"its agent was lost, {lost.detail}", now)
        out: list[Effect] = []
        is_in_round = self._rounds.stage is Stage.COMPLETE and lost.member in self._rounds.ranks
        if is_in_round and lost.cause is not Cause.LINK_CLOSED:
            event = JobEvent(
                kind=EventKind.NODE_EVICTED,
                group=self._config.group,
                node=lost.member,
                cause=lost.cause,
                evidence=lost.detail,
            )
            out.append(Publish(event))
        if node.link is not None:
            out.append(Close(node.link, lost.detail))
        return out + self._remove(node, f"{lost.cause.value}, {lost.detail}", now)

    def _remove(self, node: Node, why: str, now: float) -> list[Effect]:
        node_id = node.spec.node_id
        self._roster.remove(node_id)
        out: list[Effect] = [
            Log("node gone", {"group": self._config.group, "node": node_id, "why": why})
        ]
        out += self._rounds.gone(node_id, why, now)
        out += self._judge(f"node {node_id} is gone: {why}")
        if self._seats is not None and self._seats.has(node_id):
            self._seats.go(node_id)
            if not self._roster.nodes:
                self._reopen()  # the next job under this name may need one world
        if self._closed is not None:
            self._ended[node_id] = None
        if self._closed is not None and not self._roster.nodes and self._closed_until is None:
            self._closed_until = now + self._config.closed_kept_s
        return out


def _refusal(link: int, code: NodeRefusal, detail: str) -> SendToNodes:
    return SendToNodes(NodeRefused(code, detail), (link,))
