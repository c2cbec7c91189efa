"""The round that the nodes of one rendezvous are in: its stage, its ranks and its store.

A round goes through these stages:

    FORMING    Nodes arrive, and barrier.py decides when there are enough.
    HOSTING    The nodes and their ranks are fixed, and rank 0 opens the store. If one of the nodes
               dies now, the round is FORMING again.
    COMPLETE   Every node was sent its rank and the store's address. The round is dissolved when one
               of its nodes asks for the next round, or when too few nodes remain. It needs
               `min_healthy` healthy nodes or, if that setting is 0, all of its nodes.

At most one round is HOSTING or COMPLETE.

This file holds the round and answers questions about it. rounds.py decides when it changes its
stage, and restoration.py brings it back after an outage or a restart of the lighthouse.
"""

import enum
import itertools
from collections.abc import Sequence

import msgspec

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.messages import Effect
from everstep.core.node_reports import StepTimes
from everstep.core.rendezvous.node_messages import (
    NodeHealth,
    NodeSpec,
    RoundComplete,
    RoundInfo,
    Seed,
    WorkerRanks,
)
from everstep.core.rendezvous.ranks import worker_ranks
from everstep.core.rendezvous.rendezvous_nodes import NodeRoster, RendezvousConfig
from everstep.core.types import NAMES_MAX, RendezvousRound


class Stage(enum.Enum):
    """How far the rendezvous is with its round. The top of this file explains the stages."""

    FORMING = "forming"
    HOSTING = "hosting"
    COMPLETE = "complete"


class CurrentRound:
    """The round of one rendezvous. Nodes are known by their ids, and the roster has the rest."""

    def __init__(self, config: RendezvousConfig, roster: NodeRoster) -> None:
        self._config = config
        self._roster = roster
        self.stage = Stage.FORMING
        # What the nodes have learned of the script's step times. Each round passes it to all its
        # nodes.
        self.step_times = StepTimes()

        # The other fields describe the round that is HOSTING or COMPLETE.
        self.id: RendezvousRound | None = None
        # The ranks of the nodes that are here. There are fewer than `size` if nodes were lost, or
        # have not yet come back to a restored round.
        self.ranks: dict[str, int] = {}
        self.size = 0
        # Rank 0 must have opened the store by this instant.
        self.host_deadline: float | None = None
        self._store_address = ""
        self._workers_by_rank: dict[int, WorkerRanks | None] = {}
        self._next_machine_by_rank: dict[int, str] = {}
        # How often the workers were restarted after failures: the highest count of any node.
        self._restarts = 0
        self._seed = Seed()
        # How many nodes wait for the next round, as last told to this round's nodes (NodesWaiting).
        self.announced_waiting = 0
        # The ranks whose nodes have come back to the round that was restored last.
        self.restored_ranks: set[int] = set()

    def note_step_times(self, times: StepTimes) -> None:
        self.step_times = max(self.step_times, times)

    # ---- changes of the stage

    def begin_hosting(self, number: int, chosen: Sequence[str], now: float) -> None:
        """Fix the round's nodes, which `chosen` lists in the order of their ranks."""
        self.stage = Stage.HOSTING
        self.id = RendezvousRound(number, self._config.life)
        self.ranks = {node_id: rank for rank, node_id in enumerate(chosen)}
        self.size = len(chosen)
        self.restored_ranks.clear()
        self.host_deadline = now + self._config.host_timeout_s

    def complete(self, store_address: str) -> None:
        """Note that the store is open, and number the workers. All nodes begin as healthy."""
        self.stage = Stage.COMPLETE
        self._store_address = store_address
        self.host_deadline = None
        in_rank_order = [self._roster.nodes[node_id] for node_id in self.ranks]
        workers_of_each_node = worker_ranks([node.spec for node in in_rank_order])
        self._workers_by_rank = dict(enumerate(workers_of_each_node))
        machines = [node.spec.machine_name for node in in_rank_order]
        self._next_machine_by_rank = dict(enumerate([*machines[1:], machines[0]]))
        self._restarts = max(node.restarts for node in in_rank_order)
        self._seed = max(node.seed for node in in_rank_order)
        for node in in_rank_order:
            node.health = NodeHealth.HEALTHY
        self.announced_waiting = 0

    def end(self) -> None:
        """Forget the round, and go back to FORMING."""
        self.stage = Stage.FORMING
        self.id = None
        self.host_deadline = None
        self.ranks = {}

    # ---- after an outage or a restart of the lighthouse

    def restore(self, last: RoundInfo) -> None:
        """Become the COMPLETE round that a node reports. It has no nodes until `put_back`."""
        self.stage = Stage.COMPLETE
        self.id = last.round
        self.ranks = {}
        self.size = last.size
        self._store_address = last.store
        self._workers_by_rank.clear()
        self._restarts = last.restarts
        self.announced_waiting = 0
        self.restored_ranks.clear()

    def has_place_for(self, last: RoundInfo) -> bool:
        """Return whether a node that reports `last` was in this round, and its rank is free."""
        is_current = self.stage is Stage.COMPLETE and self.id == last.round
        is_free = 0 <= last.rank < self.size and last.rank not in self.restored_ranks
        return is_current and self.size == last.size and is_free

    def put_back(self, node_id: str, last: RoundInfo) -> None:
        """Give a node the rank and the workers' ranks that it had before."""
        self.ranks[node_id] = last.rank
        self._workers_by_rank[last.rank] = last.workers
        self._next_machine_by_rank[last.rank] = last.next_machine
        self.restored_ranks.add(last.rank)

    # ---- its nodes

    def take_out(self, node_id: str) -> bool:
        """Free the rank of a node that is gone. Return whether the node was in this round."""
        rank = self.ranks.pop(node_id, None)
        if rank is None:
            return False
        self.restored_ranks.discard(rank)
        return True

    @property
    def has_free_ranks(self) -> bool:
        return self.stage is Stage.COMPLETE and len(self.ranks) < self.size

    @property
    def host(self) -> str | None:
        """The node that opens the store, which is the one with rank 0."""
        return next((node_id for node_id, rank in self.ranks.items() if rank == 0), None)

    def has(self, node_id: str, round_: RendezvousRound) -> bool:
        """Return whether this round is `round_`, is COMPLETE, and has the node."""
        return self.stage is Stage.COMPLETE and round_ == self.id and node_id in self.ranks

    @property
    def has_too_few_nodes(self) -> bool:
        """Whether the round is COMPLETE, but has too few nodes to continue.

        It needs `min_healthy` healthy nodes or, if that is 0, all of its nodes.
        """
        if self.stage is not Stage.COMPLETE:
            return False
        min_healthy = self.min_healthy
        if not min_healthy:
            return len(self.ranks) < self.size
        healthy = sum(health is not NodeHealth.UNHEALTHY for health in self._healths())
        return healthy < min_healthy

    @property
    def is_finished(self) -> bool:
        """Whether every healthy node of the round has finished its work."""
        if self.stage is not Stage.COMPLETE or self.has_too_few_nodes:
            return False
        healths = self._healths()
        return NodeHealth.FINISHED in healths and NodeHealth.HEALTHY not in healths

    def _healths(self) -> list[NodeHealth]:
        return [self._roster.nodes[node_id].health for node_id in self.ranks]

    @property
    def min_healthy(self) -> int:
        return self.shared_spec.min_healthy if self._roster.nodes else 0

    @property
    def shared_spec(self) -> NodeSpec:
        """The first node's settings. All nodes agree on some of them, such as `min_nodes`.

        A job that must keep its size has that in place of its range.
        """
        spec = next(iter(self._roster.nodes.values())).spec
        size = self._roster.kept_size
        return msgspec.structs.replace(spec, min_nodes=size, max_nodes=size) if size else spec

    # ---- what nodes and people are told

    def completion_message(self, node_id: str) -> RoundComplete:
        assert self.id is not None
        rank = self.ranks[node_id]
        workers = self._workers_by_rank.get(rank)
        next_machine = self._next_machine_by_rank.get(rank, "")
        info = RoundInfo(
            self.id, rank, self.size, self._store_address, self._restarts, workers, next_machine
        )
        return RoundComplete(info, self.step_times, self._seed)

    def status(self, waiting: int) -> dict[str, object]:
        """Return the round's part of the status, with the number of nodes that are `waiting`."""
        return {
            "stage": self.stage.value,
            "round": str(self.id) if self.id is not None else None,
            "size": self.size if self.id is not None else 0,
            "here": waiting,
            "ranks": dict(itertools.islice(self.ranks.items(), NAMES_MAX)),
            "store": self._store_address if self.stage is Stage.COMPLETE else "",
        }

    def event(self, kind: EventKind, evidence: str, exit_code: int | None = None) -> Effect:
        """Return the effect that publishes an event of the job, with this round and its nodes."""
        event = JobEvent(
            kind=kind,
            group=self._config.group,
            round=str(self.id or ""),
            evidence=evidence,
            member_count=len(self.ranks),
            members=tuple(itertools.islice(self.ranks, NAMES_MAX)),
            exit_code=exit_code,
        )
        return Publish(event)
