"""Forms and dissolves the rounds of one rendezvous, in which the nodes of one group meet.

A round is one agreement of nodes on their ranks and on their store. It goes through these stages:

    FORMING    Nodes arrive, and barrier.py decides when there are enough.
    HOSTING    The nodes and their ranks are fixed, and rank 0 opens the store. If one of the nodes
               dies now, the round is FORMING again.
    COMPLETE   Every node was sent its rank and the store's address. The round is dissolved if one
               of its nodes dies, leaves or asks for the next round.

At most one round is HOSTING or COMPLETE. Nodes that arrive later wait for the next one. A waiting
node for which the next round has no room is a *spare*.

With `min_healthy`, a complete round survives the loss of a node while that many nodes are healthy.

After a restart of the lighthouse, the nodes report which round they are in. That round is then
*restored*: it is COMPLETE at once, and gains its nodes one by one as they come back. A round's
`life` tells in which run of the lighthouse it was formed.
"""

import enum
import itertools

import msgspec

from everstep.core.messages import Close, Effect, Log, Publish, SendToNodes
from everstep.core.rendezvous.barrier import Barrier, Verdict, too_few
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

_WENT_ON_WITHOUT = "the others went on without this node, since nothing was heard from it"


class Stage(enum.Enum):
    """How far the rendezvous is with its round. The top of this file explains the stages."""

    FORMING = "forming"
    HOSTING = "hosting"
    COMPLETE = "complete"


class Rounds:
    """The rounds of one rendezvous. Nodes are known by their ids, and the roster has the rest."""

    def __init__(self, config: RendezvousConfig, roster: NodeRoster) -> None:
        self._config = config
        self._roster = roster
        # `_barrier.arrived` has the nodes that wait for a round. The nodes that are chosen for one
        # stay in it until that round is COMPLETE.
        self._barrier = Barrier()
        self.stage = Stage.FORMING
        # The rendezvous is closed, so there is no next round.
        self.is_closed = False
        # The nodes' `min_nodes`, as `recount_lacking` last saw it. It is kept when all nodes are
        # lost, so that the group still asks for replacements.
        self.min_nodes_wanted = 0

        # These describe the round that is HOSTING or COMPLETE.
        self.round: RendezvousRound | None = None
        # A restored round has only the ranks of the nodes that have come back.
        self.ranks: dict[str, int] = {}
        self.size = 0
        # Rank 0 must have opened the store by this instant.
        self.host_deadline: float | None = None
        self._store_address = ""
        self._workers_by_rank: dict[int, WorkerRanks | None] = {}
        self._restarts = 0
        # The count in the last NodesWaiting that was sent to the round's nodes.
        self._announced_waiting = 0

        # The highest round number that was given out here, or that a node has reported.
        self._highest_number = 0
        # The rounds up to this number are over for certain.
        self._highest_ended_number = 0

        # The number and size of the newest round that a node has reported from before a restart of
        # the lighthouse. They are 0 if there is none.
        self._pre_restart_number = 0
        self._pre_restart_size = 0
        # The ranks of the restored round whose nodes have come back.
        self._restored_ranks: set[int] = set()

    # ---- forming a round

    def join(
        self, node: Node, last_round: RendezvousRound | None, rank: int | None = None
    ) -> list[Effect]:
        """Handle a node's request for the next round. It had `rank` in `last_round`."""
        node_id = node.spec.node_id
        if last_round is not None:
            # By asking for the next round, a node ends its last one for all nodes.
            self._highest_ended_number = max(self._highest_ended_number, last_round.n)
            if self.stage is Stage.COMPLETE and last_round == self.round:
                self._barrier.arrive(node_id)
                # Let the node keep its rank in the next round, unless that rank is taken already.
                # `dissolve` remembers only `self.ranks`, which may lack this node after a restart.
                if rank is not None and rank not in self._restored_ranks:
                    self.ranks.setdefault(node_id, rank)
                return self.dissolve(f"node {node_id} asks for the next round", asked_by=node_id)
        if node_id not in self.ranks:
            self._barrier.arrive(node_id)
            return []
        # The node is in the round already. Repeat the message that was lost with its old link.
        if self.stage is Stage.COMPLETE:
            return self._send(node, self._completion_message(node_id))
        is_host = self.ranks[node_id] == 0
        if is_host:
            return self._ask_for_store()
        return []

    def form(self, now: float) -> list[Effect]:
        """Choose the nodes of the next round if enough are here, or give up if too few came."""
        if self.stage is not Stage.FORMING:
            return []
        if not self._roster.nodes:
            self._barrier.clear()
            return []
        match self._barrier.verdict(self._shared_spec, now):
            case Verdict.COMPLETE:
                return self._choose(now)
            case Verdict.FAIL:
                return self._fail()
            case Verdict.WAIT:
                return []

    def next_forming_deadline(self) -> float | None:
        return self._barrier.next_deadline() if self.stage is Stage.FORMING else None

    def _choose(self, now: float) -> list[Effect]:
        specs = [self._roster.nodes[node_id].spec for node_id in self._barrier.arrived]
        chosen = assign(specs, self._barrier.previous_ranks)
        self._highest_number += 1
        self.stage = Stage.HOSTING
        self.round = RendezvousRound(self._highest_number, self._config.life)
        self.ranks = {node_id: rank for rank, node_id in enumerate(chosen)}
        self.size = len(chosen)
        self.host_deadline = now + self._config.host_timeout_s
        return self._ask_for_store()

    def _fail(self) -> list[Effect]:
        arrived = self._barrier.clear()
        why = too_few(len(arrived), self._shared_spec)
        refused = NodeRefused(NodeRefusal.TIMEOUT, why)
        return [
            self._event(EventKind.RENDEZVOUS_FAILED, why),
            SendToNodes(refused, self._roster.links(arrived)),
        ]

    @property
    def host(self) -> str | None:
        """The node that opens the store, which is the one with rank 0."""
        return next((node_id for node_id, rank in self.ranks.items() if rank == 0), None)

    def _ask_for_store(self) -> list[Effect]:
        assert self.round is not None
        assert self.host is not None
        return self._send(self._roster.nodes[self.host], HostStore(self.round))

    def hosted(self, node: Node, round_: RendezvousRound, address: str) -> list[Effect]:
        """Complete the round, now that its store is open, and tell all its nodes."""
        is_awaited = (
            self.stage is Stage.HOSTING and round_ == self.round and self.host == node.spec.node_id
        )
        if not is_awaited:
            # The answer belongs to a round that was abandoned.
            return []
        if not 0 < len(address) <= ADDRESS_CHARS_MAX or not address.isprintable():
            why = (
                f"the address of its store has {len(address)} characters; it must have 1 to "
                f"{ADDRESS_CHARS_MAX} printable ones"
            )
            # The address came over the node's link, so `or 0` is only for the type checker.
            return [Close(node.link or 0, why)]
        self.stage = Stage.COMPLETE
        self._store_address = address
        self.host_deadline = None
        in_rank_order = [self._roster.nodes[node_id] for node_id in self.ranks]
        shares = worker_ranks([chosen.spec for chosen in in_rank_order])
        self._workers_by_rank = dict(enumerate(shares))
        self._restarts = max(chosen.restarts for chosen in in_rank_order)
        for chosen in in_rank_order:
            chosen.health = NodeHealth.HEALTHY
            self._barrier.arrived.pop(chosen.spec.node_id)
        self._barrier.stop_waiting()
        self._announced_waiting = 0
        out = [self._event(EventKind.RENDEZVOUS_COMPLETED, f"store at {address}")]
        for chosen in in_rank_order:
            out += self._send(chosen, self._completion_message(chosen.spec.node_id))
        return out

    def _completion_message(self, node_id: str) -> RoundComplete:
        assert self.round is not None
        rank = self.ranks[node_id]
        workers = self._workers_by_rank.get(rank)
        info = RoundInfo(self.round, rank, self.size, self._store_address, self._restarts, workers)
        return RoundComplete(info)

    # ---- nodes that wait

    def announce_waiting(self) -> list[Effect]:
        """Notify the round's nodes when the first new node waits, and when none is left."""
        if self.stage is not Stage.COMPLETE:
            return []
        # Spares are not counted.
        count = min(len(self._barrier.arrived), self._free_places)
        is_anybody_waiting = count > 0
        was_anybody_waiting = self._announced_waiting > 0
        if is_anybody_waiting == was_anybody_waiting:
            return []
        self._announced_waiting = count
        return [SendToNodes(NodesWaiting(count), self._roster.links(self.ranks))]

    def resend_waiting(self, node: Node) -> list[Effect]:
        """Tell a node of the round again that others wait, since it has a new link."""
        if not self._announced_waiting:
            return []
        return self._send(node, NodesWaiting(self._announced_waiting))

    @property
    def _free_places(self) -> int:
        """How many nodes the next round has room for, besides those of the current round."""
        return max(0, self._shared_spec.max_nodes - self.size)

    def recount_lacking(self) -> int:
        """Return how many more nodes the next round needs, beyond those here or expected back.

        This also brings `min_nodes_wanted` up to date.
        """
        if self._roster.nodes:
            self.min_nodes_wanted = self._shared_spec.min_nodes
        if self.stage is not Stage.FORMING:
            return 0
        return max(
            0, self.min_nodes_wanted - len(self._barrier.arrived) - len(self._barrier.absent)
        )

    def idle_node(self) -> Node | None:
        """Return the newest waiting node, if it gets no round here and may go to another group.

        It gets no round if it is a spare, or if too few nodes are here to form one.
        """
        if not self._barrier.arrived:
            return None
        is_spare = self.stage is Stage.COMPLETE and self._free_places == 0
        if not is_spare and not self.recount_lacking():
            return None
        node = self._roster.nodes[next(reversed(self._barrier.arrived))]
        return node if node.spec.any_group and node.link is not None else None

    # ---- a complete round

    def is_in(self, node_id: str, round_: RendezvousRound) -> bool:
        return self.stage is Stage.COMPLETE and round_ == self.round and node_id in self.ranks

    @property
    def has_too_few_nodes(self) -> bool:
        """Whether the round is COMPLETE, but has too few nodes to go on.

        It needs `min_healthy` healthy nodes or, if that is 0, all of its nodes.
        """
        if self.stage is not Stage.COMPLETE:
            return False
        min_healthy = self._min_healthy()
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

    def _min_healthy(self) -> int:
        return self._shared_spec.min_healthy if self._roster.nodes else 0

    # ---- ending a round

    def remove(self, node_id: str, why: str, now: float) -> list[Effect]:
        """Go on without a node that is dead or has left."""
        self._barrier.remove(node_id)
        was_in_round = self.ranks.pop(node_id, None) is not None
        if not was_in_round:
            return []
        reason = f"node {node_id} is gone: {why}"
        if self.stage is not Stage.COMPLETE:
            # The round was HOSTING, and must be formed again. Its other nodes have already waited
            # for latecomers (the *last call*), so they need not wait again.
            self._end()
            self._barrier.last_call_ends_at = now
            return [Log("round not completed", {"group": self._config.group, "why": reason})]
        if self.is_closed:
            # There is no next round, so the other nodes end whenever they like.
            if not self.ranks:
                self._end()
            return []
        if self._min_healthy():
            # `dissolve_if_too_few` decides, by how many nodes are left.
            return []
        return self.dissolve(reason)

    def dissolve_if_too_few(self, why: str) -> list[Effect]:
        """Dissolve the round if it has too few nodes to go on. `why` says what has changed."""
        if self.is_closed or not self.ranks or not self.has_too_few_nodes:
            return []
        return self.dissolve(why)

    def dissolve(self, why: str, asked_by: str = "") -> list[Effect]:
        """End the round, tell its living nodes, and expect them back for the next round.

        `asked_by` is the node that has asked for the next round, if any. It need not be told.
        """
        assert self.round is not None
        dissolved = RoundDissolved(self.round, why, is_asked_for=bool(asked_by))
        previous = self.ranks
        to_tell = [node_id for node_id in previous if node_id != asked_by]
        out: list[Effect] = [
            self._event(EventKind.RENDEZVOUS_DISSOLVED, why),
            SendToNodes(dissolved, self._roster.links(to_tell)),
        ]
        self._end()
        self._barrier.reopen(previous)
        return out

    def _end(self) -> None:
        """Forget the round and go back to FORMING, without telling any node."""
        assert self.round is not None
        self._highest_ended_number = max(self._highest_ended_number, self.round.n)
        self.stage = Stage.FORMING
        self.round = None
        self.host_deadline = None
        self.ranks = {}

    def close(self, closed: RendezvousClosed) -> list[Effect]:
        """Tell all nodes that there is no next round. A complete round runs to its end."""
        self.is_closed = True
        is_full = self.stage is Stage.COMPLETE and self.size >= self._shared_spec.max_nodes
        out = [self._event(EventKind.RENDEZVOUS_CLOSED, closed.reason, closed.exit_code)]
        if self.stage is Stage.HOSTING:
            self._end()
        waiting = self._barrier.arrived
        others = [node_id for node_id in self._roster.nodes if node_id not in waiting]
        # If the round had no room for them, the waiting nodes are told that they were spares.
        for_waiting = msgspec.structs.replace(closed, was_spare=is_full)
        out.append(SendToNodes(closed, self._roster.links(others)))
        out.append(SendToNodes(for_waiting, self._roster.links(waiting)))
        self._barrier.clear()
        return out

    # ---- after a restart of the lighthouse

    def note_round_number(self, round_: RendezvousRound) -> None:
        """Note the number of a round, so that numbers grow also when the lighthouse restarts."""
        self._highest_number = max(self._highest_number, round_.n)

    def rejoin(self, node: Node, last: RoundInfo, awaits_returns: bool) -> list[Effect]:
        """Put a node back into the round that it claims to be in, or tell it that the round ended.

        With `awaits_returns`, the lighthouse still waits for the nodes from before its restart.
        """
        self.note_round_number(last.round)
        dissolved = RoundDissolved(last.round, _WENT_ON_WITHOUT)
        if not awaits_returns:
            return self._send(node, dissolved)
        out: list[Effect] = []
        is_from_before_restart = last.round.life != self._config.life
        # A node may report a round that is over: another node has asked for the next one, or has
        # reported a later one. Such a round must not be restored.
        if is_from_before_restart and last.round.n > self._highest_ended_number:
            out += self._restore(last)
        if not self._has_place_for(last):
            self.remember_rank(node, last)
            return out + self._send(node, dissolved)
        self.ranks[node.spec.node_id] = last.rank
        self._workers_by_rank[last.rank] = last.workers
        self._restored_ranks.add(last.rank)
        are_enough_back = not self.has_too_few_nodes
        if are_enough_back:
            fields: dict[str, object] = {
                "group": self._config.group,
                "round": str(self.round),
                "nodes": self.size,
            }
            out.append(Log("round goes on after a restart", fields))
        return out

    def _restore(self, last: RoundInfo) -> list[Effect]:
        """Make `last` the COMPLETE round. It starts empty, and `rejoin` adds its nodes.

        Nothing changes if a round is HOSTING, or if the complete round is at least as new.
        """
        out: list[Effect] = []
        if self.stage is Stage.COMPLETE and self.round is not None and self.round.n < last.round.n:
            out += self.dissolve("a node has come back from a later round")
        if self.stage is Stage.FORMING:
            self.stage = Stage.COMPLETE
            self.round = last.round
            self.ranks = {}
            self.size = last.size
            self._store_address = last.store
            self._workers_by_rank.clear()
            self._restarts = last.restarts
            self._announced_waiting = 0
            self._pre_restart_number = last.round.n
            self._pre_restart_size = last.size
            self._restored_ranks.clear()
        return out

    def _has_place_for(self, last: RoundInfo) -> bool:
        """Return whether the node's round is the current one, and its rank is still free."""
        is_current = self.stage is Stage.COMPLETE and self.round == last.round
        is_free = 0 <= last.rank < self.size and last.rank not in self._restored_ranks
        return is_current and self.size == last.size and is_free

    def remember_rank(self, node: Node, last: RoundInfo) -> None:
        """Note the rank that a node had before the restart, so that it keeps it in the next round.

        This is for a node whose round `last` is over, and so is not restored.
        """
        if self.stage is not Stage.FORMING or last.round.life == self._config.life:
            return
        if last.round.n > self._pre_restart_number:
            # This node knows a newer round, so forget the ranks that were noted for an older one.
            self._barrier.reopen({})
            self._pre_restart_number = last.round.n
            self._pre_restart_size = last.size
        if last.round.n == self._pre_restart_number:
            self._barrier.previous_ranks[node.spec.node_id] = last.rank
            if node.spec.node_id not in self._barrier.arrived:
                # Expect the node back.
                self._barrier.absent.add(node.spec.node_id)

    @property
    def are_all_back(self) -> bool:
        """Whether all nodes of the last round before the lighthouse's restart have reconnected."""
        back = self.ranks if self.stage is Stage.COMPLETE else self._barrier.previous_ranks
        return self._pre_restart_size > 0 and len(back) == self._pre_restart_size

    # ---- what nodes and people are told

    def status(self) -> dict[str, object]:
        return {
            "stage": self.stage.value,
            "round": str(self.round) if self.round is not None else None,
            "size": self.size if self.round is not None else 0,
            "here": len(self._barrier.arrived),
            "ranks": dict(itertools.islice(self.ranks.items(), NAMES_MAX)),
            "store": self._store_address if self.stage is Stage.COMPLETE else "",
        }

    @property
    def _shared_spec(self) -> NodeSpec:
        """The first node's settings. The roster checks those on which all must agree."""
        return next(iter(self._roster.nodes.values())).spec

    def _send(self, node: Node, message: ToNode) -> list[Effect]:
        return [SendToNodes(message, (node.link,))] if node.link is not None else []

    def _event(self, kind: EventKind, evidence: str, exit_code: int | None = None) -> Effect:
        event = JobEvent(
            kind=kind,
            group=self._config.group,
            round=str(self.round or ""),
            evidence=evidence,
            member_count=len(self.ranks),
            members=tuple(itertools.islice(self.ranks, NAMES_MAX)),
            exit_code=exit_code,
        )
        return Publish(event)
