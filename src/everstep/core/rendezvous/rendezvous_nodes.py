"""The nodes of one rendezvous: which are connected, silent, evicted or excluded."""

from collections.abc import Iterable

import msgspec

from everstep.core.lighthouse.agents import WORKERS_MAX
from everstep.core.lighthouse.failure_detector import FailureDetector
from everstep.core.messages import Publish
from everstep.core.rendezvous.node_messages import (
    ExcludedNode,
    NodeHealth,
    NodeHello,
    NodeSpec,
    RankReport,
)
from everstep.core.rendezvous.ranks import RankPolicy
from everstep.core.status.events import EventKind, JobEvent
from everstep.core.types import REPLICA_ID_CHARS_MAX, Newest

EXCLUDED_MAX = 256  # beyond that the newest is not remembered, and its log line says so
REASON_CHARS_MAX = 200
HOUR_S = 3600.0
AT_ONCE_S = 10.0  # what a machine that crashes takes with it, one link after another
NAME_CHARS_MAX = 200
DETAIL_CHARS_MAX = 1000
WAITING_MAX = 16  # ranks that are named
STACKS_CHARS_MAX = 4000
NODES_MAX = 100_000
ROUNDS_MAX = 1 << 48
ADDRESS_CHARS_MAX = 300  # of a round's store
LIFE_CHARS_MAX = 64
LOST_KEPT_MAX = 4096  # machines
DURATION_MAX_S = 30 * 86400.0


class Exclusions:
    """Nodes that may not join any rendezvous of a job until an operator admits them.

    The job's groups share one list; `version` grows with every change. Nothing is journalled (docs/protocol.md).
    Every node is told the list, and repeats it to a lighthouse that has restarted.
    """

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}
        # by machine and process
        self._lost: dict[str, dict[str, tuple[float, str]]] = Newest(LOST_KEPT_MAX)
        self.version = 0

    def add(self, name: str, reason: str) -> bool:
        """Returns whether the node was added: it was not excluded yet, and there is room."""
        if name in self._reasons or len(self._reasons) >= EXCLUDED_MAX:
            return False
        if not 0 < len(name) <= REPLICA_ID_CHARS_MAX:
            return False
        self._reasons[name] = reason[:REASON_CHARS_MAX]
        self.version += 1
        return True

    def admit(self, name: str) -> bool:
        if self._reasons.pop(name, None) is None:
            return False
        self._lost.pop(name, None)
        self.version += 1
        return True

    def lose(self, node: NodeSpec, why: str, now: float) -> None:
        """The node was lost, and had not left: its machine has failed, unless the same process comes back."""
        lost = self._lost.get(node.excluded_as, {})
        recent = {
            process: failure for process, failure in lost.items() if now - failure[0] < HOUR_S
        }
        if all(now - at > AT_ONCE_S for at, _ in recent.values()):
            recent[node.nonce] = now, why
        self._lost[node.excluded_as] = recent

    def come(self, node: NodeSpec, now: float) -> str:
        """Why the machine of a node that comes is to be excluded; "" if it is not, or is already."""
        lost = self._lost.get(node.excluded_as, {})
        lost.pop(node.nonce, None)
        recent = [why for at, why in lost.values() if now - at < HOUR_S]
        if not 0 < node.failures_max <= len(recent) or node.excluded_as in self._reasons:
            return ""
        return f"{len(recent)} failures within an hour, the last: {recent[-1]}"

    def why(self, name: str) -> str:
        """What its agent is told; "" if it is not excluded."""
        if name not in self._reasons:
            return ""
        return f"node {name} is excluded: {self._reasons[name]}"

    @property
    def nodes(self) -> tuple[ExcludedNode, ...]:
        return tuple(ExcludedNode(name, reason) for name, reason in self._reasons.items())


class Vacancies:
    """The groups of a job that lack nodes. All of them share it, and send nodes that wait in vain to each other."""

    def __init__(self) -> None:
        self._lacking: dict[str, tuple[int, float]] = {}  # by group: how many nodes, and since when

    def tell(self, group: str, lacking: int, now: float) -> None:
        if not lacking:
            self._lacking.pop(group, None)
        elif self._lacking.get(group, (0, 0.0))[0] != lacking:
            self._lacking[group] = lacking, now

    def take(self, group: str, after_s: float, now: float) -> str | None:
        """Where a node should go that waits in `group`: to the one that lacks the fewest, its own included.

        Not before a place has been vacant for `after_s`: the node that was started for it comes first.
        """
        own = (self._lacking[group][0], group) if group in self._lacking else (NODES_MAX, "")
        found = [
            (lacking, other)
            for other, (lacking, since) in self._lacking.items()
            if now >= since + after_s
        ]
        if not found or min(found) >= own:
            return None
        lacking, other = min(found)
        self._lacking[other] = lacking, now  # one is on its way
        return other


def event_of(report: RankReport, node_id: str, group: str) -> Publish:
    """The report as an event. Long texts are cut, whatever the node has sent."""
    event = JobEvent(
        kind=EventKind(f"rank-{report.news.value}"),
        group=group,
        node=node_id,
        rank=report.rank[:NAME_CHARS_MAX],
        section=report.section[:NAME_CHARS_MAX],
        age_s=round(report.age_s, 3),
        culprit=report.culprit[:NAME_CHARS_MAX],
        waiting=tuple(name[:NAME_CHARS_MAX] for name in report.waiting[:WAITING_MAX]),
        stacks=report.stacks[:STACKS_CHARS_MAX],
        evidence=report.detail[:DETAIL_CHARS_MAX],
    )
    return Publish(event)


class RendezvousConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`life` names this start of the rendezvous. `is_return`: the job was served before this start."""

    group: str
    life: str
    is_return: bool = False
    heartbeat_interval_s: float = 1.0
    heartbeat_timeout_s: float = 6.0
    link_grace_s: float = 0.02
    return_timeout_s: float = 5.0  # after a start: for nodes of a round of before to connect again
    host_timeout_s: float = 10.0  # for the first node to open the round's store
    # so long after its last node left, latecomers hear that it is closed
    closed_kept_s: float = 60.0


class Node(msgspec.Struct, kw_only=True):
    """A live node. `link` is None for a short grace after its connection closed."""

    spec: NodeSpec
    link: int | None
    restarts: int = 0  # of its group's workers, as far as it knows
    health: NodeHealth = NodeHealth.HEALTHY  # in the round that it is in
    heard_at: float = 0.0


class NodeRoster:
    """The live nodes, in the order of their arrival."""

    def __init__(self, config: RendezvousConfig) -> None:
        self.nodes: dict[str, Node] = {}
        self._by_link: dict[int, str] = {}
        self.detector: FailureDetector[str] = FailureDetector(
            heartbeat_timeout_s=config.heartbeat_timeout_s, link_grace_s=config.link_grace_s
        )
        self._numbers: dict[int, str] = {}  # nodes by their infrastructure_rank

    def register(self, spec: NodeSpec, link: int, now: float) -> Node:
        node = self.nodes.get(spec.node_id)
        if node is None:
            node = self.nodes[spec.node_id] = Node(spec=spec, link=link)
        else:
            self._by_link.pop(node.link or 0, None)
            node.spec, node.link = spec, link
        self._by_link[link] = spec.node_id
        if spec.infrastructure_rank is not None:
            self._numbers[spec.infrastructure_rank] = spec.node_id
        self.detector.watch(spec.node_id, now)
        return node

    def on(self, link: int) -> Node | None:
        node_id = self._by_link.get(link)
        return self.nodes[node_id] if node_id is not None else None

    def link_closed(self, link: int, detail: str, now: float) -> None:
        node_id = self._by_link.pop(link, None)
        if node_id is not None:
            self.nodes[node_id].link = None
            self.detector.link_closed(node_id, detail, now)

    def remove(self, node_id: str) -> Node:
        node = self.nodes.pop(node_id)
        if node.link is not None:
            self._by_link.pop(node.link, None)
        self.detector.forget(node_id)
        if self._numbers.get(node.spec.infrastructure_rank or 0) == node_id:
            del self._numbers[node.spec.infrastructure_rank or 0]
        return node

    def links(self, node_ids: Iterable[str]) -> tuple[int, ...]:
        found = (self.nodes[node_id].link for node_id in node_ids if node_id in self.nodes)
        return tuple(link for link in found if link is not None)

    def flaw(self, hello: NodeHello) -> str:
        """What is wrong with a new node's settings, alone or compared with the other nodes; "" if nothing is."""
        spec = hello.node
        if len(self.nodes) >= NODES_MAX:
            return f"{NODES_MAX} nodes are here, the limit"
        if not 0 < len(spec.node_id) <= REPLICA_ID_CHARS_MAX or not spec.node_id.isprintable():
            return f"node_id {spec.node_id[:40]!r} must have 1 to {REPLICA_ID_CHARS_MAX} printable characters"
        if not 1 <= spec.min_nodes <= spec.max_nodes <= NODES_MAX:
            return f"nnodes {spec.min_nodes}:{spec.max_nodes}: give 1 <= min <= max <= {NODES_MAX}"
        if (
            max(len(spec.nonce), len(spec.domain), len(spec.machine)) > REPLICA_ID_CHARS_MAX
            or spec.domain_size < 0
        ):
            return f"nonce, topology, machine: at most {REPLICA_ID_CHARS_MAX} characters; topology_size: not negative"
        if len(spec.role) > REPLICA_ID_CHARS_MAX or not 1 <= spec.local_world_size <= WORKERS_MAX:
            return f"a role of {len(spec.role)} characters, or {spec.local_world_size} workers, cannot be"
        last = hello.last
        if last is not None and not (
            0 < last.round.n <= ROUNDS_MAX and 0 <= last.rank < last.size <= NODES_MAX
        ):
            return f"a last round of number {last.round.n}, rank {last.rank} and size {last.size} cannot have been"
        if last is not None and not (
            len(last.store) <= ADDRESS_CHARS_MAX and len(last.round.life) <= LIFE_CHARS_MAX
        ):
            return "a last round with a store's address, or a lighthouse, of too many characters"
        for name in ("join_timeout_s", "last_call_s"):
            value = getattr(spec, name)
            if not 0 <= value <= DURATION_MAX_S:
                return f"{name} is {value}; it must be from 0 to {DURATION_MAX_S:g}"
        if not 0 <= spec.min_healthy <= spec.max_nodes or not 0 <= hello.restarts <= ROUNDS_MAX:
            return f"min_healthy {spec.min_healthy} or {hello.restarts} restarts cannot be"
        if spec.ranks is RankPolicy.INFRASTRUCTURE and (flaw := self._number_flaw(spec)):
            return flaw
        other = next((n.spec for n in self.nodes.values() if n.spec.node_id != spec.node_id), None)
        for name in ("min_nodes", "max_nodes", "ranks", "min_healthy") if other is not None else ():
            mine, theirs = getattr(spec, name), getattr(other, name)
            if mine != theirs:
                return f"{name} is {_plain(mine)} here and {_plain(theirs)} on the other nodes: start all of them alike"
        return ""

    def _number_flaw(self, spec: NodeSpec) -> str:
        number = spec.infrastructure_rank
        instead = "use ranks=previous, which lets nodes wait as spares"
        if number is None:
            return "ranks=infrastructure, but neither SLURM_PROCID nor GROUP_RANK is set: set one on every node"
        if not 0 <= number < spec.max_nodes:
            return (
                f"ranks=infrastructure refuses spares: this node has number {number} and at most {spec.max_nodes} take "
                f"part, so no rank would be left for it; {instead}"
            )
        holder = self.nodes.get(self._numbers.get(number, ""))
        if holder is not None and holder.spec.node_id != spec.node_id and holder.link is not None:
            return (
                f"ranks=infrastructure refuses spares: nodes {holder.spec.node_id} and {spec.node_id} both have "
                f"number {number} (SLURM_PROCID or GROUP_RANK); {instead}"
            )
        return ""


def _plain(value: object) -> str:
    return value.value if isinstance(value, RankPolicy) else str(value)
