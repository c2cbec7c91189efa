"""Forms and dissolves the rounds of one rendezvous, in which the nodes of one group meet.

A round is FORMING until enough nodes have arrived, HOSTING until rank 0 has opened the store, and
then COMPLETE (current_round.py). To *dissolve* a complete round is to end it, and to expect its
living nodes back for the next one.

Once `min_nodes` have arrived, a round may wait a little for more, which is the *last call*. Nodes
that arrive after a round's nodes are chosen wait for the next one.

rendezvous.py calls `Rounds` when a node asks for a round, opens a store or is gone, and on each
tick. The methods return the messages to send and the events to publish.
"""

import msgspec

from everstep.core.events import EventKind
from everstep.core.messages import Close, Effect, SendToNodes
from everstep.core.rendezvous.barrier import Barrier, Turnout, too_few
from everstep.core.rendezvous.current_round import CurrentRound, Stage
from everstep.core.rendezvous.node_messages import (
    HostStore,
    NodeRefusal,
    NodeRefused,
    NodesWaiting,
    RendezvousClosed,
    RoundDissolved,
    RoundInfo,
    ToNode,
)
from everstep.core.rendezvous.ranks import assign
from everstep.core.rendezvous.rendezvous_nodes import (
    ADDRESS_CHARS_MAX,
    Node,
    NodeRoster,
    RendezvousConfig,
)
from everstep.core.types import Log, RendezvousRound


class Rounds:
    """Leads from one round to the next. Nodes are known by their ids; the roster has the rest."""

    def __init__(self, config: RendezvousConfig, roster: NodeRoster, round_: CurrentRound) -> None:
        self._config = config
        self._roster = roster
        self._round = round_
        # The barrier decides when enough nodes are here for a round. `barrier.arrived` has the
        # nodes that wait for a round. A chosen node stays in `arrived` until its round is COMPLETE.
        self.barrier = Barrier()
        # Whether the rendezvous is closed, which means that there is no next round.
        self.is_closed = False
        # A copy of the nodes' setting `min_nodes`, which `recount_lacking` updates. The copy stays
        # when all nodes are lost, so that the group still asks for replacements.
        self.min_nodes_wanted = 0

        # The highest round number that was given out here, or that a node has reported.
        self._highest_number = 0
        # The rounds up to this number are over for certain.
        self.highest_ended_number = 0
        # The last round, if it has ended with all its nodes lost, so that none was told of its end.
        # Its workers may still run. It can be restored until one of its nodes asks for the next
        # round, or until the nodes of the next round are chosen.
        self.deserted: RendezvousRound | None = None

    def note_round_number(self, round_: RendezvousRound) -> None:
        """Note the number of a round, so that numbers grow also when the lighthouse restarts."""
        self._highest_number = max(self._highest_number, round_.n)

    # ---- forming a round

    def join(
        self, node: Node, last_round: RendezvousRound | None, rank: int | None = None
    ) -> list[Effect]:
        """Handle a node's request for the next round.

        `last_round` is the node's previous round, if it had one. `rank` is the node's rank in that
        round, and is given only if the node makes the request as it connects.
        """
        node_id = node.spec.node_id
        if last_round is not None:
            # As soon as one node asks for the next round, its previous round is over for all nodes.
            self.highest_ended_number = max(self.highest_ended_number, last_round.n)
            if self._round.stage is Stage.COMPLETE and last_round == self._round.id:
                self.barrier.arrive(node_id)
                if rank is not None:
                    self._keep_rank(node_id, rank)
                why = f"node {node.spec.machine_name} asks for the next round"
                return self.dissolve(why, asked_by=node_id)
            if last_round == self.deserted:
                self.deserted = None
        # `ranks` maps each node of the current round to its rank.
        if node_id not in self._round.ranks:
            self.barrier.arrive(node_id)
            return []
        # The node was chosen for the current round already. It asks again because its link broke,
        # so repeat the message that it may have missed.
        if self._round.stage is Stage.COMPLETE:
            return send_to(node, self._round.completion_message(node_id))
        is_host = self._round.ranks[node_id] == 0
        if is_host:
            return self._ask_for_store()
        return []

    def _keep_rank(self, node_id: str, rank: int) -> None:
        """Let a node carry its rank into the next round, even after a restart of the lighthouse.

        The round's `ranks` maps each node to its rank, and `dissolve` passes that map on to the
        next round. After a restart, the map starts empty, and gains each node that rejoins the
        round. Suppose that a node reconnects, and asks for the next round instead of rejoining.
        That node is missing from the map, and would lose its rank. So it is added here.
        """
        # The exception is a rank that some node has already taken by rejoining the round.
        is_taken = rank in self._round.restored_ranks
        if not is_taken:
            self._round.ranks.setdefault(node_id, rank)

    def form(self, now: float) -> list[Effect]:
        """Choose the nodes of the next round if enough are here, or time out if too few came."""
        if self._round.stage is not Stage.FORMING:
            return []
        if not self._roster.nodes:
            self.barrier.clear()
            return []
        match self.barrier.turnout(self._round.shared_spec, now):
            case Turnout.ENOUGH:
                return self._choose(now)
            case Turnout.FAIL:
                return self._fail()
            case Turnout.WAIT:
                return []

    def next_forming_deadline(self) -> float | None:
        return self.barrier.next_deadline() if self._round.stage is Stage.FORMING else None

    def fails_in_s(self, now: float) -> float | None:
        """Return the seconds left of the join timeout, or None unless too few nodes wait."""
        deadline = self.next_forming_deadline()
        if deadline is None or self.barrier.last_call_ends_at is not None:
            return None
        return max(0.0, deadline - now)

    def _choose(self, now: float) -> list[Effect]:
        specs = [self._roster.nodes[node_id].spec for node_id in self.barrier.arrived]
        chosen = assign(specs, self.barrier.previous_ranks, self._round.shared_spec.max_nodes)
        self._highest_number += 1
        self.deserted = None
        self._round.begin_hosting(self._highest_number, chosen, now)
        return self._ask_for_store()

    def _fail(self) -> list[Effect]:
        arrived = self.barrier.clear()
        why = too_few(len(arrived), self._round.shared_spec)
        refused = NodeRefused(NodeRefusal.TIMEOUT, why)
        return [
            self._round.event(EventKind.RENDEZVOUS_FAILED, why),
            SendToNodes(refused, self._roster.links(arrived)),
        ]

    def _ask_for_store(self) -> list[Effect]:
        assert self._round.id is not None
        assert self._round.host is not None
        return send_to(self._roster.nodes[self._round.host], HostStore(self._round.id))

    def record_store_address(
        self, node: Node, round_: RendezvousRound, address: str
    ) -> list[Effect]:
        """Complete the round, now that its store is open, and tell all its nodes."""
        is_hosting = self._round.stage is Stage.HOSTING and round_ == self._round.id
        if not is_hosting or self._round.host != node.spec.node_id:
            # The answer belongs to a round that was abandoned.
            return []
        if not 0 < len(address) <= ADDRESS_CHARS_MAX or not address.isprintable():
            why = (
                f"the address of its store has {len(address)} characters; it must have 1 to "
                f"{ADDRESS_CHARS_MAX} printable ones"
            )
            # The node has just sent the address, so it has a link. `or 0` is for the type checker.
            return [Close(node.link or 0, why)]
        self._round.complete(address)
        for node_id in self._round.ranks:
            self.barrier.arrived.pop(node_id)
        self.barrier.stop_waiting()
        out = [self._round.event(EventKind.RENDEZVOUS_COMPLETED, f"store at {address}")]
        for node_id in self._round.ranks:
            out += send_to(self._roster.nodes[node_id], self._round.completion_message(node_id))
        return out

    def restore(self, last: RoundInfo) -> None:
        """Continue with the round that a node reports, instead of forming the next one."""
        self.deserted = None
        self._round.restore(last)

    # ---- nodes that wait

    def announce_waiting(self) -> list[Effect]:
        """Tell the round's nodes when new nodes begin to wait, and when none waits any more."""
        if self._round.stage is not Stage.COMPLETE or not self._round.ranks:
            return []
        # Spares are not counted.
        count = min(len(self.barrier.arrived), self._free_places)
        is_anybody_waiting = count > 0
        was_anybody_waiting = self._round.announced_waiting > 0
        if is_anybody_waiting == was_anybody_waiting:
            return []
        self._round.announced_waiting = count
        return [SendToNodes(NodesWaiting(count), self._roster.links(self._round.ranks))]

    def resend_waiting(self, node: Node) -> list[Effect]:
        """Tell a node of the round again that others wait, since it has a new link."""
        if not self._round.announced_waiting:
            return []
        return send_to(node, NodesWaiting(self._round.announced_waiting))

    @property
    def _free_places(self) -> int:
        """How many nodes the next round has room for, besides those of the current round."""
        return max(0, self._round.shared_spec.max_nodes - self._round.size)

    def recount_lacking(self) -> int:
        """Return how many more nodes the next round needs, beyond those here or expected back.

        This also brings `min_nodes_wanted` up to date.
        """
        if self._roster.nodes:
            self.min_nodes_wanted = self._round.shared_spec.min_nodes
        if self._round.stage is not Stage.FORMING:
            return 0
        # `absent` has the previous round's living nodes that have not arrived yet.
        return max(0, self.min_nodes_wanted - len(self.barrier.arrived) - len(self.barrier.absent))

    def idle_node(self) -> Node | None:
        """Return a waiting node that is of no use here and may go to another group, or None.

        A waiting node is of no use if it is a spare, or if too few nodes are here to form a round.
        Only the node that has arrived most recently is considered.
        """
        if not self.barrier.arrived:
            return None
        is_spare = self._round.stage is Stage.COMPLETE and self._free_places == 0
        is_idle = is_spare or self.recount_lacking() > 0
        if not is_idle:
            return None
        node = self._roster.nodes[next(reversed(self.barrier.arrived))]
        # `any_group` is the node's permission to send it to another group.
        return node if node.spec.any_group and node.link is not None else None

    # ---- ending a round

    def remove(self, node_id: str, reason: str, now: float, *, keeps_place: bool) -> list[Effect]:
        """Continue without a node that is lost or has left.

        `keeps_place` means that the node may be alive, as when only its link has closed. A complete
        round then stands, and keeps the node's rank for a while.
        """
        self.barrier.remove(node_id)
        was_in_round = self._round.take_out(node_id)
        if not was_in_round:
            return []
        if self._round.stage is not Stage.COMPLETE:
            # The round was HOSTING, and must be formed again. Forming normally includes the last
            # call. The other nodes have waited once already, so the new last call ends at once.
            self._end()
            self.barrier.last_call_ends_at = now
            return [Log("round not completed", {"group": self._config.group, "why": reason})]
        if self.is_closed:
            # There is no next round, so the other nodes end whenever they like.
            if not self._round.ranks:
                self._end()
            return []
        if keeps_place:
            return []
        if self._round.min_healthy:
            # With this setting the round continues while at least `min_healthy` nodes are healthy.
            # `dissolve_if_too_few` checks that.
            return []
        return self.dissolve(reason)

    def dissolve_if_too_few(self, why: str) -> list[Effect]:
        """Dissolve the round if it has too few nodes to continue. `why` says what has changed."""
        if self.is_closed or not self._round.ranks or not self._round.has_too_few_nodes:
            return []
        return self.dissolve(why)

    def dissolve(self, why: str, asked_by: str = "") -> list[Effect]:
        """End the round, tell its living nodes, and expect them back for the next round.

        `asked_by` is the node that has asked for the next round, if any. It need not be told.
        """
        assert self._round.id is not None
        dissolved = RoundDissolved(self._round.id, why, is_asked_for=bool(asked_by))
        previous = self._round.ranks
        to_tell = [node_id for node_id in previous if node_id != asked_by]
        out: list[Effect] = [
            self._round.event(EventKind.RENDEZVOUS_DISSOLVED, why),
            SendToNodes(dissolved, self._roster.links(to_tell)),
        ]
        self.deserted = None if previous or asked_by else self._round.id
        self._end()
        self.barrier.reopen(previous)
        return out

    def _end(self) -> None:
        """Forget the round and go back to FORMING, without telling any node."""
        assert self._round.id is not None
        self.highest_ended_number = max(self.highest_ended_number, self._round.id.n)
        self._round.end()

    def close(self, closed: RendezvousClosed) -> list[Effect]:
        """Tell all nodes that there is no next round. A complete round runs to its end."""
        self.is_closed = True
        self.deserted = None
        is_full = self._round.stage is Stage.COMPLETE and self._free_places == 0
        out = [self._round.event(EventKind.RENDEZVOUS_CLOSED, closed.reason, closed.exit_code)]
        if self._round.stage is Stage.HOSTING:
            self._end()
        waiting = self.barrier.arrived
        others = [node_id for node_id in self._roster.nodes if node_id not in waiting]
        # If the round had no room for them, the waiting nodes are told that they were spares.
        for_waiting = msgspec.structs.replace(closed, was_spare=is_full)
        out.append(SendToNodes(closed, self._roster.links(others)))
        out.append(SendToNodes(for_waiting, self._roster.links(waiting)))
        self.barrier.clear()
        return out


def send_to(node: Node, message: ToNode) -> list[Effect]:
    """Return the effect that sends a message to a node, or none if the node has no link."""
    return [SendToNodes(message, (node.link,))] if node.link is not None else []
