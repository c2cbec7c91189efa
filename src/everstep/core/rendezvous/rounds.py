"""The rounds of one rendezvous.

    FORMING    nodes arrive; the barrier decides when there are enough
    HOSTING    the round's nodes and ranks are fixed; rank 0 opens the store. If a node dies now, it is FORMING again
    COMPLETE   every node of the round knows it. If one dies, leaves or asks for the next round, the round is dissolved

At most one round is HOSTING or COMPLETE. Nodes that arrive later wait for the next one.
"""

import enum
import itertools

from everstep.core.messages import Close, Effect, Log, Publish, SendToNodes
from everstep.core.rendezvous.node_messages import (
    HostStore,
    NodeHealth,
    NodeRefusal,
    NodeRefused,
    NodeSpec,
    NodesWaiting,
    RendezvousClosed,
    RoundComplete,
    RoundDissolved,
    RoundInfo,
    ToNode,
)
from everstep.core.rendezvous.ranks import WorkerRanks, assign, worker_ranks
from everstep.core.rendezvous.rendezvous_nodes import (
    ADDRESS_CHARS_MAX,
    Node,
    NodeRoster,
    RendezvousConfig,
)
from everstep.core.status.events import EventKind, JobEvent
from everstep.core.types import NAMES_MAX, RendezvousRound

# for a living node to come back: its workers may clean up, and it may pause after failures
RETURN_S = 60.0
ASKS_FOR_NEXT = "asks for the next round"


class Verdict(enum.Enum):
    """What the barrier says now."""

    WAIT = enum.auto()
    COMPLETE = enum.auto()
    FAIL = enum.auto()


class Barrier:
    """Who has come, who of the last round is still to come, and whether that is enough.

    max_nodes are here, nobody of the last round is awaited      complete at once
    min_nodes are here, all living nodes of the last round too   complete at once
    min_nodes are here                                           complete when the last call ends; it is longer while
                                                                 living nodes of the last round are on their way
    fewer                                                        fail at the deadline

    Instants are the lighthouse's. Nodes that come while a round is complete are here as well: they wait.
    """

    def __init__(self) -> None:
        self.here: dict[str, None] = {}  # in the order in which they came
        self.previous: dict[str, int] = {}  # ranks of the last round's nodes, while they are alive
        self.absent: dict[str, None] = {}  # those of them that have not come back
        self.fail_at: float | None = None
        self.last_call_at: float | None = None

    def come(self, node_id: str) -> None:
        self.here[node_id] = None
        self.absent.pop(node_id, None)

    def go(self, node_id: str) -> None:
        """The node is dead, has left, or was refused."""
        self.here.pop(node_id, None)
        self.absent.pop(node_id, None)
        self.previous.pop(node_id, None)

    def reopen(self, previous: dict[str, int]) -> None:
        """A round is over. `previous` has its living nodes and their ranks."""
        self.previous = dict(previous)
        self.absent = {node_id: None for node_id in previous if node_id not in self.here}
        self.fail_at = self.last_call_at = None

    def rest(self) -> None:
        """A round is complete."""
        self.absent.clear()
        self.fail_at = self.last_call_at = None

    def clear(self) -> tuple[str, ...]:
        """Nobody here gets into a round. Returns who was here."""
        gone = tuple(self.here)
        self.here.clear()
        self.fail_at = self.last_call_at = None
        return gone

    def verdict(self, spec: NodeSpec, now: float) -> Verdict:
        count = len(self.here)
        if not count:
            self.fail_at = self.last_call_at = None
            return Verdict.WAIT
        if self.fail_at is None:
            self.fail_at = now + spec.join_timeout_s
        if count < spec.min_nodes:
            self.last_call_at = None
            return Verdict.FAIL if now >= self.fail_at else Verdict.WAIT
        if not self.absent and (count >= spec.max_nodes or self.previous):
            return Verdict.COMPLETE
        if self.last_call_at is None:
            self.last_call_at = now + (
                max(spec.last_call_s, RETURN_S) if self.absent else spec.last_call_s
            )
        return Verdict.COMPLETE if now >= self.last_call_at else Verdict.WAIT

    def next_deadline(self) -> float | None:
        """When the last verdict may change."""
        return self.last_call_at if self.last_call_at is not None else self.fail_at


def too_few(count: int, spec: NodeSpec) -> str:
    """Return what nodes are told that have waited in vain for the others."""
    return (
        f"{count} of at least {spec.min_nodes} nodes came within {spec.join_timeout_s:g} s: check "
        "that the other nodes run, with the same rendezvous id and endpoint"
    )


class Stage(enum.Enum):
    """How far the rendezvous is with its next round."""

    FORMING = "forming"
    HOSTING = "hosting"
    COMPLETE = "complete"


class Rounds:
    """The rounds of one rendezvous. It names nodes; the roster knows their links."""

    def __init__(self, config: RendezvousConfig, roster: NodeRoster) -> None:
        self._config = config
        self._roster = roster
        self._barrier = Barrier()
        self.stage = Stage.FORMING
        self.round: RendezvousRound | None = None  # that is HOSTING or COMPLETE
        # of its nodes; while it is put together again, of those that came back
        self.ranks: dict[str, int] = {}
        self.size = 0
        self.host_until: float | None = None
        self.is_closed = False  # for good
        self._address = ""
        self._workers: dict[int, WorkerRanks | None] = {}  # by rank
        self._restarts = 0
        self._numbered = 0  # the highest number of a round that was ever heard of
        self._over = 0  # rounds up to this number are over for certain
        self._remembered = (0, 0)  # number and size of the round before a restart of the lighthouse
        self._taken: set[int] = set()  # ranks of a round that is put together again
        self._told_waiting = 0
        self.wanted = 0  # min_nodes, as its nodes said last

    def form(self, now: float) -> list[Effect]:
        """While FORMING, see whether enough nodes are here."""
        if self.stage is not Stage.FORMING:
            return []
        if not self._roster.nodes:
            self._barrier.clear()
            return []
        match self._barrier.verdict(self._spec, now):
            case Verdict.COMPLETE:
                return self._choose(now)
            case Verdict.FAIL:
                return self._fail()
            case Verdict.WAIT:
                return []

    def next_forming_deadline(self) -> float | None:
        return self._barrier.next_deadline() if self.stage is Stage.FORMING else None

    def tell_waiting(self) -> list[Effect]:
        """Tell the round's nodes when others begin to wait, and when none does any more."""
        count = self._waiting()
        if (count > 0) == (self._told_waiting > 0):
            return []
        self._told_waiting = count
        return [SendToNodes(NodesWaiting(count), self._roster.links(self.ranks))]

    def _waiting(self) -> int:
        """How many of the waiting nodes the next round has room for. The rest are spares."""
        if self.stage is not Stage.COMPLETE:
            return self._told_waiting
        return max(0, min(len(self._barrier.here), self._spec.max_nodes - self.size))

    def lacking(self) -> int:
        """How many nodes the next round waits for, beside those that are on their way back to it."""
        if self._roster.nodes:
            self.wanted = self._spec.min_nodes
        is_forming = self.stage is Stage.FORMING
        return (
            max(0, self.wanted - len(self._barrier.here) - len(self._barrier.absent))
            if is_forming
            else 0
        )

    def idle_node(self) -> Node | None:
        """The last that came, if it waits here in vain and may go to another group."""
        is_spare = self.stage is Stage.COMPLETE and not self._waiting()
        if not self._barrier.here or not (is_spare or self.lacking()):
            return None
        node = self._roster.nodes[next(reversed(self._barrier.here))]
        return node if node.spec.any_group and node.link is not None else None

    def is_in(self, node_id: str, round_: RendezvousRound) -> bool:
        return self.stage is Stage.COMPLETE and round_ == self.round and node_id in self.ranks

    @property
    def host(self) -> str | None:
        """The node that opens the store."""
        return next((node_id for node_id, rank in self.ranks.items() if rank == 0), None)

    def join(
        self, node: Node, known: RendezvousRound | None, rank: int | None = None
    ) -> list[Effect]:
        """The node wants to join the next round. `known` is the last round it was in, `rank` its rank there."""
        node_id = node.spec.node_id
        if known is not None:
            self._over = max(self._over, known.n)
            if self.stage is Stage.COMPLETE and known == self.round:
                self._barrier.come(node_id)
                if rank is not None and rank not in self._taken:
                    self.ranks.setdefault(node_id, rank)
                return self.dissolve(f"node {node_id} {ASKS_FOR_NEXT}", knows=node_id)
        if node_id not in self.ranks:
            self._barrier.come(node_id)
        elif self.stage is Stage.COMPLETE:
            # the first one was lost with its link
            return self._to(node, self._complete_for(node_id))
        elif self.ranks[node_id] == 0:
            return self._ask_for_store()
        return []

    def gone(self, node_id: str, why: str, now: float) -> list[Effect]:
        """The node is dead or has left."""
        self._barrier.go(node_id)
        if self.ranks.pop(node_id, None) is None:
            return []
        if self.stage is Stage.COMPLETE:
            if self.is_closed:  # there is no next round: the others end as they like
                if not self.ranks:
                    self._end()
                return []
            if self._min_healthy():
                return []  # that depends on how many are left: `judge`
            return self.dissolve(f"node {node_id} is gone: {why}")
        self._end()
        self._barrier.last_call_at = now  # those who are left had come in time
        return [
            Log(
                "round not completed",
                {"group": self._config.group, "why": f"node {node_id} is gone: {why}"},
            )
        ]

    def judge(self, why: str) -> list[Effect]:
        """Dissolve the round if too few nodes are healthy (`min_healthy`). `why` is what has changed."""
        if (
            self.stage is not Stage.COMPLETE
            or self.is_closed
            or not self.ranks
            or not self.is_short
        ):
            return []
        return self.dissolve(why)

    @property
    def is_finished(self) -> bool:
        """Every healthy node has finished its work."""
        healths = self._healths() if self.stage is Stage.COMPLETE and not self.is_short else []
        return NodeHealth.FINISHED in healths and NodeHealth.HEALTHY not in healths

    def _healths(self) -> list[NodeHealth]:
        return [self._roster.nodes[node_id].health for node_id in self.ranks]

    def _min_healthy(self) -> int:
        return self._spec.min_healthy if self._roster.nodes else 0

    def tell(self, node: Node) -> list[Effect]:
        """The node is in the round and has a new link."""
        return self._to(node, NodesWaiting(self._told_waiting)) if self._told_waiting else []

    def _choose(self, now: float) -> list[Effect]:
        specs = [self._roster.nodes[node_id].spec for node_id in self._barrier.here]
        chosen = assign(specs, self._barrier.previous)
        self._numbered += 1
        self.stage, self.round = Stage.HOSTING, RendezvousRound(self._numbered, self._config.life)
        self.ranks = {node_id: rank for rank, node_id in enumerate(chosen)}
        self.size = len(chosen)
        self.host_until = now + self._config.host_timeout_s
        return self._ask_for_store()

    def _ask_for_store(self) -> list[Effect]:
        assert self.round is not None
        assert self.host is not None
        return self._to(self._roster.nodes[self.host], HostStore(self.round))

    def hosted(self, node: Node, round_: RendezvousRound, address: str) -> list[Effect]:
        if (
            self.stage is not Stage.HOSTING
            or round_ != self.round
            or self.host != node.spec.node_id
        ):
            return []  # of a round that came to nothing
        if not 0 < len(address) <= ADDRESS_CHARS_MAX or not address.isprintable():
            return [Close(node.link or 0, f"an address of {len(address)} characters for its store")]
        self.stage, self._address, self.host_until = Stage.COMPLETE, address, None
        specs = [self._roster.nodes[node_id].spec for node_id in self.ranks]  # in rank order
        self._workers = dict(enumerate(worker_ranks(specs)))
        self._restarts = max(self._roster.nodes[node_id].restarts for node_id in self.ranks)
        for node_id in self.ranks:
            self._roster.nodes[node_id].health = NodeHealth.HEALTHY
            self._barrier.here.pop(node_id)
        self._barrier.rest()
        self._told_waiting = 0
        out = self._publish(EventKind.RENDEZVOUS_COMPLETED, f"store at {address}")
        for node_id in self.ranks:
            out += self._to(self._roster.nodes[node_id], self._complete_for(node_id))
        return out

    def _complete_for(self, node_id: str) -> RoundComplete:
        assert self.round is not None
        rank = self.ranks[node_id]
        workers = self._workers.get(rank)
        return RoundComplete(
            RoundInfo(self.round, rank, self.size, self._address, self._restarts, workers)
        )

    def dissolve(self, why: str, knows: str = "") -> list[Effect]:
        """End the round, and tell its living nodes, except the one that `knows`."""
        assert self.round is not None
        told = RoundDissolved(self.round, why)
        previous = self.ranks
        out: list[Effect] = [
            *self._publish(EventKind.RENDEZVOUS_DISSOLVED, why),
            SendToNodes(
                told, self._roster.links([node_id for node_id in previous if node_id != knows])
            ),
        ]
        self._end()
        self._barrier.reopen(previous)
        return out

    def _end(self) -> None:
        assert self.round is not None
        self._over = max(self._over, self.round.n)
        self.stage, self.round, self.host_until = Stage.FORMING, None, None
        self.ranks = {}

    def _fail(self) -> list[Effect]:
        here = self._barrier.clear()
        why = too_few(len(here), self._spec)
        refused = NodeRefused(NodeRefusal.TIMEOUT, why)
        return [
            *self._publish(EventKind.RENDEZVOUS_FAILED, why),
            SendToNodes(refused, self._roster.links(here)),
        ]

    def close(self, why: str, *, is_regrouped: bool = False) -> list[Effect]:
        """Close the rendezvous. Nodes that wait or join get no round; one that is complete runs to its end."""
        is_full = self.stage is Stage.COMPLETE and self.size >= self._spec.max_nodes
        here = self._barrier.here
        beside = [node_id for node_id in self._roster.nodes if node_id not in here]
        out = self._publish(EventKind.RENDEZVOUS_CLOSED, why)
        if self.stage is Stage.HOSTING:
            self._end()
        for node_ids, was_spare in ((beside, False), (here, is_full)):
            closed = RendezvousClosed(why, was_spare, is_regrouped)
            out.append(SendToNodes(closed, self._roster.links(node_ids)))
        self._barrier.clear()
        return out

    def take_up(self, node: Node, last: RoundInfo, is_returning: bool) -> list[Effect]:
        """After a restart of the lighthouse: a node is in a complete round. Restore it, unless it is certainly over."""
        out: list[Effect] = []
        if last.round.life != self._config.life and last.round.n > self._over and is_returning:
            if (
                self.stage is Stage.COMPLETE
                and self.round is not None
                and self.round.n < last.round.n
            ):
                out += self.dissolve("a later round stands")
            if self.stage is Stage.FORMING:
                self.stage, self.round, self.ranks = Stage.COMPLETE, last.round, {}
                self._taken.clear()
                self._workers.clear()
                self._remembered = (last.round.n, last.size)
                self.size, self._address, self._restarts = last.size, last.store, last.restarts
                self._told_waiting = 0
        self.heard_of(last.round)
        is_free = is_returning and last.rank not in self._taken and 0 <= last.rank < self.size
        if (
            self.stage is not Stage.COMPLETE
            or self.round != last.round
            or self.size != last.size
            or not is_free
        ):
            if is_returning:
                self.remember(node, last)
            ended = RoundDissolved(
                last.round, "the others went on without this node, of which nothing was heard"
            )
            return out + self._to(node, ended)
        self.ranks[node.spec.node_id] = last.rank
        self._workers[last.rank] = last.workers
        self._taken.add(last.rank)
        if not self.is_short:
            fields: dict[str, object] = {
                "group": self._config.group,
                "round": str(self.round),
                "nodes": self.size,
            }
            out.append(Log("round goes on after a restart", fields))
        return out

    def heard_of(self, round_: RendezvousRound) -> None:
        """Round numbers must grow even when the lighthouse restarts."""
        self._numbered = max(self._numbered, round_.n)

    def remember(self, node: Node, last: RoundInfo) -> None:
        """After a restart of the lighthouse: a node was in a round that is over. It keeps its rank in the next."""
        if self.stage is not Stage.FORMING or last.round.life == self._config.life:
            return
        if last.round.n > self._remembered[0]:
            self._barrier.reopen({})
            self._remembered = (last.round.n, last.size)
        if last.round.n == self._remembered[0]:
            self._barrier.previous[node.spec.node_id] = last.rank
            if node.spec.node_id not in self._barrier.here:
                self._barrier.absent[node.spec.node_id] = None

    @property
    def are_all_back(self) -> bool:
        """Every node of the round before the restart is here, whether that round goes on or not."""
        known = len(self.ranks) if self.stage is Stage.COMPLETE else len(self._barrier.previous)
        return known == self._remembered[1] > 0

    @property
    def is_short(self) -> bool:
        """The round is complete, but lacks nodes or has too few healthy ones."""
        if self.stage is not Stage.COMPLETE:
            return False
        wanted = self._min_healthy()
        healthy = sum(health is not NodeHealth.UNHEALTHY for health in self._healths())
        return healthy < wanted if wanted else len(self.ranks) < self.size

    def status(self) -> dict[str, object]:
        return {
            "stage": self.stage.value,
            "round": str(self.round) if self.round is not None else None,
            "size": self.size if self.round is not None else 0,
            "here": len(self._barrier.here),
            "ranks": dict(itertools.islice(self.ranks.items(), NAMES_MAX)),
            "store": self._address if self.stage is Stage.COMPLETE else "",
        }

    @property
    def _spec(self) -> NodeSpec:
        """The settings of the first node. NodeRoster.flaw checks that the others have the same."""
        return next(iter(self._roster.nodes.values())).spec

    def _to(self, node: Node, message: ToNode) -> list[Effect]:
        return [SendToNodes(message, (node.link,))] if node.link is not None else []

    def _publish(self, kind: EventKind, evidence: str) -> list[Effect]:
        event = JobEvent(
            kind=kind,
            group=self._config.group,
            round=str(self.round or ""),
            evidence=evidence,
            member_count=len(self.ranks),
            members=tuple(itertools.islice(self.ranks, NAMES_MAX)),
        )
        return [Publish(event)]
