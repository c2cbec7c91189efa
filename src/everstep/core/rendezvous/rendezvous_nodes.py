"""The live nodes of one rendezvous, their links, and the checks of a new node's settings.

A node's *infrastructure rank* is the value of its SLURM_PROCID, or else of its GROUP_RANK.
"""

import math
from collections.abc import Iterable

import msgspec

from everstep.core.failure_detector import FailureDetector
from everstep.core.rendezvous.node_messages import (
    NodeHealth,
    NodeHello,
    NodeSpec,
    RankPolicy,
    RoundInfo,
    Seed,
)
from everstep.core.types import REPLICA_ID_CHARS_MAX, WORKERS_MAX

# Upper bounds for the values in a node's messages.
NODES_MAX = 100_000
ROUND_NUMBER_MAX = 1 << 48
RESTART_COUNT_MAX = 1 << 48
ADDRESS_CHARS_MAX = 300
LIFE_CHARS_MAX = 64
DURATION_MAX_S = 30 * 86400.0
REASON_CHARS_MAX = 200
STACKS_CHARS_MAX = 4000
# When a rank hangs, the report lists at most this many waiting ranks.
WAITING_MAX = 16

# All nodes of a rendezvous must agree on these fields of NodeSpec.
_SHARED_SETTINGS = ("min_nodes", "max_nodes", "ranks", "min_healthy")


class RendezvousConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The lighthouse's settings for the rendezvous of one group."""

    group: str
    # A random id of this rendezvous, by which a node notices that the lighthouse has restarted.
    life: str
    # The lighthouse has just restarted and knows the job, so nodes of an earlier round may
    # reconnect.
    has_run_before: bool = False
    heartbeat_interval_s: float = 1.0
    # A node that is silent for this long is lost. It may then keep its place for as long again.
    heartbeat_timeout_s: float = 6.0
    # A node whose link has closed has this long to connect again.
    link_grace_s: float = 0.02
    # The timeout for the nodes of an earlier round to reconnect after the lighthouse has restarted.
    reconnect_timeout_s: float = 5.0
    # Rank 0 has this long to open the round's store.
    host_timeout_s: float = 10.0
    # A closed rendezvous stays closed for this long after its last node has left, for latecomers.
    closed_kept_s: float = 60.0


class Node(msgspec.Struct, kw_only=True):
    """A live node."""

    spec: NodeSpec
    # This is None if the node's link has closed. The node then has `link_grace_s` to reconnect.
    link: int | None
    # The group's workers were restarted this often, as far as this node knows.
    restarts: int = 0
    # The node has proposed this for the next round.
    seed: Seed = Seed()
    health: NodeHealth = NodeHealth.HEALTHY
    last_seen_at: float = 0.0
    # The node is sent to no other group before this instant.
    stays_until: float = 0.0


class NodeRoster:
    """The live nodes, in the order of their arrival."""

    def __init__(self, config: RendezvousConfig) -> None:
        self.nodes: dict[str, Node] = {}
        self.detector: FailureDetector[str] = FailureDetector(
            heartbeat_timeout_s=config.heartbeat_timeout_s, link_grace_s=config.link_grace_s
        )
        # The number of nodes that each round must have, or 0 for the range that the nodes give.
        self.kept_size = 0
        self._by_link: dict[int, str] = {}
        self._by_infrastructure_rank: dict[int, str] = {}
        self._timeout_s = config.heartbeat_timeout_s
        # When any node was last heard, and when a silence of all nodes has last ended.
        self._last_seen_at = -math.inf
        self._silence_ended_at = -math.inf

    def register(self, spec: NodeSpec, link: int, now: float) -> Node:
        """Add a new node, or move a known one to its new link."""
        node = self.nodes.get(spec.node_id)
        if node is None:
            node = Node(spec=spec, link=link)
            self.nodes[spec.node_id] = node
        else:
            if node.link is not None:
                self._by_link.pop(node.link, None)
            node.spec = spec
            node.link = link
        self._by_link[link] = spec.node_id
        if spec.infrastructure_rank is not None:
            self._by_infrastructure_rank[spec.infrastructure_rank] = spec.node_id
        self.detector.watch(spec.node_id, now)
        return node

    def record_contact(self, node: Node, now: float) -> None:
        self.detector.record_contact(node.spec.node_id, now)
        node.last_seen_at = now
        if self._are_all_silent(now):
            self._silence_ended_at = now
        self._last_seen_at = now

    def note_kept_size(self, spec: NodeSpec, size: int) -> None:
        """Take in a node's report that the job must keep its size. 0 says nothing."""
        if spec.min_nodes <= size <= spec.max_nodes:
            self.kept_size = size

    def were_all_silent(self, now: float) -> bool:
        """Return whether all nodes were silent together, at some time within the last timeout.

        If so, a node's silence says little about that node. The lighthouse may have been cut off.
        """
        return self._are_all_silent(now) or now < self._silence_ended_at + self._timeout_s

    def _are_all_silent(self, now: float) -> bool:
        # A node sends four heartbeats within the timeout.
        return now > self._last_seen_at + self._timeout_s / 2

    def on_link(self, link: int) -> Node | None:
        """Return the node that is registered on this link, if there is one."""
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
        # Another node may have taken the infrastructure rank while this one was disconnected.
        number = node.spec.infrastructure_rank
        if number is not None and self._by_infrastructure_rank.get(number) == node_id:
            del self._by_infrastructure_rank[number]
        if not self.nodes:
            # The next node may belong to a new job.
            self.kept_size = 0
        return node

    def links(self, node_ids: Iterable[str]) -> tuple[int, ...]:
        """Return the links of these nodes. Nodes that are not connected are skipped."""
        links = (self.nodes[node_id].link for node_id in node_ids if node_id in self.nodes)
        return tuple(link for link in links if link is not None)

    def why_invalid(self, hello: NodeHello) -> str:
        """Return why a new node's settings are invalid or conflict with the others', or ""."""
        if len(self.nodes) >= NODES_MAX:
            return f"this rendezvous already has {NODES_MAX} nodes, which is the limit"
        return (
            _names_or_sizes_error(hello.node)
            or _last_round_error(hello.last)
            or _limits_error(hello)
            or self._infrastructure_rank_error(hello.node)
            or self._disagreement(hello.node)
        )

    def _infrastructure_rank_error(self, spec: NodeSpec) -> str:
        """Return why the node cannot have its infrastructure rank as its rank, or ""."""
        if spec.ranks is not RankPolicy.INFRASTRUCTURE:
            return ""
        number = spec.infrastructure_rank
        remedy = "pass --rdzv-conf ranks=previous on every node, which lets nodes wait as spares"
        if number is None:
            return (
                "ranks=infrastructure needs each node's number, and this node has none: pass "
                "--node-rank, or set SLURM_PROCID or GROUP_RANK"
            )
        if not 0 <= number < spec.max_nodes:
            return (
                f"ranks=infrastructure does not support spares: this node has number {number} and "
                f"at most {spec.max_nodes} take part, so no rank would be left for it; {remedy}"
            )
        # A new node may take over the number of one that is disconnected.
        holder = self.nodes.get(self._by_infrastructure_rank.get(number, ""))
        if holder is not None and holder.spec.node_id != spec.node_id and holder.link is not None:
            return (
                f"nodes {holder.spec.node_id} and {spec.node_id} both have number {number}, from "
                "--node-rank, SLURM_PROCID or GROUP_RANK: give each node a different number, or "
                f"{remedy}"
            )
        return ""

    def _disagreement(self, spec: NodeSpec) -> str:
        """Compare a node's settings with those of one other node. All others agree already."""
        others = (node.spec for node in self.nodes.values() if node.spec.node_id != spec.node_id)
        other = next(others, None)
        if other is None:
            return ""
        for name in _SHARED_SETTINGS:
            value_here = getattr(spec, name)
            value_elsewhere = getattr(other, name)
            if value_here != value_elsewhere:
                return (
                    f"{name} is {_as_typed(value_here)} here and {_as_typed(value_elsewhere)} on "
                    "the other nodes: start all of them with the same value"
                )
        return ""


def _names_or_sizes_error(spec: NodeSpec) -> str:
    if not 0 < len(spec.node_id) <= REPLICA_ID_CHARS_MAX or not spec.node_id.isprintable():
        return (
            f"node_id {spec.node_id[:40]!r} must have 1 to {REPLICA_ID_CHARS_MAX} printable "
            "characters"
        )
    if not 1 <= spec.min_nodes <= spec.max_nodes <= NODES_MAX:
        return (
            f"nnodes {spec.min_nodes}:{spec.max_nodes} is invalid: it must satisfy "
            f"1 <= min <= max <= {NODES_MAX}"
        )
    longest_name = max(len(spec.nonce), len(spec.domain), len(spec.machine))
    if longest_name > REPLICA_ID_CHARS_MAX or spec.domain_size < 0:
        return (
            f"nonce, topology and machine may each have at most {REPLICA_ID_CHARS_MAX} characters, "
            "and topology_size must not be negative"
        )
    if len(spec.role) > REPLICA_ID_CHARS_MAX:
        return f"the role has {len(spec.role)} characters; the limit is {REPLICA_ID_CHARS_MAX}"
    if not 1 <= spec.local_world_size <= WORKERS_MAX:
        return f"this node has {spec.local_world_size} workers; it must have 1 to {WORKERS_MAX}"
    return ""


def _last_round_error(last: RoundInfo | None) -> str:
    """Return what is invalid in a node's report of the last round that it was in, or ""."""
    if last is None:
        return ""
    if not 0 < last.round.n <= ROUND_NUMBER_MAX or not 0 <= last.rank < last.size <= NODES_MAX:
        return (
            f"this node reports an impossible last round: number {last.round.n}, rank {last.rank}, "
            f"size {last.size}"
        )
    if len(last.store) > ADDRESS_CHARS_MAX or len(last.round.life) > LIFE_CHARS_MAX:
        return (
            "this node reports an invalid last round: the store's address may have at most "
            f"{ADDRESS_CHARS_MAX} characters, and the lighthouse's id at most {LIFE_CHARS_MAX}"
        )
    return ""


def _limits_error(hello: NodeHello) -> str:
    spec = hello.node
    for name in ("join_timeout_s", "last_call_s"):
        value = getattr(spec, name)
        if not 0 <= value <= DURATION_MAX_S:
            return f"{name} is {value}; it must be from 0 to {DURATION_MAX_S:g}"
    if not 0 <= spec.min_healthy <= spec.max_nodes:
        return f"min_healthy is {spec.min_healthy}; it must be from 0 to {spec.max_nodes}"
    if not 0 <= hello.restarts <= RESTART_COUNT_MAX:
        return (
            f"the count of restarts is {hello.restarts}; it must be from 0 to {RESTART_COUNT_MAX}"
        )
    return ""


def _as_typed(value: object) -> str:
    """Return a setting as people type it."""
    return value.value if isinstance(value, RankPolicy) else str(value)
