"""Publishes a failure event for a lost node that had a rank, once the loss is certain.

Such a loss uses up no restart, but it is a failure like any other. No agent is left to report it,
so the rendezvous does. The report waits for proof:

    the node                                           is reported
    is dead or excluded, in a job without groups       at once
    is dead or excluded, in a replica group            when its round cannot be restored any more
    has left a job without groups, as when preempted   when the next round is formed without it

A replica group's workers may train on while their node is cut off from the lighthouse. If the node
reconnects in time, its round is *restored*: it continues without a restart (restoration.py). A node
that is back in its round is not reported, and neither is a node of a job that ends.
"""

from typing import NamedTuple

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.messages import Effect
from everstep.core.rendezvous.current_round import CurrentRound, Stage
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.rendezvous.rendezvous_nodes import NODES_MAX, NodeRoster
from everstep.core.rendezvous.rounds import Rounds
from everstep.core.types import BoundedDict


class Loss(NamedTuple):
    """A node that is gone, and has not been reported yet."""

    machine: str
    # This continues the node's name: "was lost (its connection has closed)".
    what: str
    # The node's round may be restored for it (restoration.py).
    may_reconnect: bool = False
    # The node has left by itself, as all nodes do when the job is cancelled.
    has_left: bool = False


class LostNodes:
    """The losses of one rendezvous that wait for proof."""

    def __init__(
        self, group: str, roster: NodeRoster, round_: CurrentRound, rounds: Rounds
    ) -> None:
        self._group = group
        self._roster = roster
        self._round = round_
        self._rounds = rounds
        self._losses: dict[str, Loss] = BoundedDict(NODES_MAX)

    @property
    def machines(self) -> list[str]:
        return [loss.machine for loss in self._losses.values()]

    def note(self, spec: NodeSpec, what: str, *, has_left: bool = False) -> None:
        """Note a node that is about to be removed, unless it is a spare."""
        # A round is COMPLETE while its workers run.
        is_complete = self._round.stage is Stage.COMPLETE
        # The workers of the other nodes may have failed first, and so have ended the round already.
        ranks = self._round.ranks if is_complete else self._rounds.barrier.previous_ranks
        if spec.node_id in ranks:
            loss = Loss(spec.machine_name, what, spec.is_of_replica_group, has_left)
            self._losses[spec.node_id] = loss

    def note_missing(self, rank: int, machine: str) -> None:
        """Note a node that has not come back after a restart of the lighthouse."""
        name = machine or f"of rank {rank}"
        what = "was lost (it has not reached the new lighthouse)"
        # The node's id is unknown. This key cannot collide, since no node id has a newline.
        self._losses[f"\n{rank}"] = Loss(name, what)

    def forget(self) -> None:
        self._losses.clear()

    def report(self, *, awaits_reconnects: bool) -> list[Effect]:
        """Return an event for each loss that has become certain.

        `awaits_reconnects` says that the rendezvous still waits for nodes to come back.
        """
        if self._rounds.is_closed:
            self.forget()
        # In the stage HOSTING, the nodes of the next round have just been chosen.
        is_replaced = self._round.stage is Stage.HOSTING
        # `deserted` is a round that has lost all its nodes, whose workers may still be running.
        is_restorable = awaits_reconnects or self._rounds.deserted is not None
        out: list[Effect] = []
        for node_id, loss in list(self._losses.items()):
            is_uncertain = loss.has_left or (loss.may_reconnect and is_restorable)
            have_all_left = loss.has_left and not self._roster.nodes
            if node_id in self._round.ranks or have_all_left:
                del self._losses[node_id]
            elif is_replaced or not is_uncertain:
                del self._losses[node_id]
                out.append(self._event_of(loss))
        return out

    def _event_of(self, loss: Loss) -> Publish:
        # Under `min_healthy`, a round outlives some of its nodes.
        is_round_over = self._round.stage is not Stage.COMPLETE
        nodes = len(self._roster.nodes)
        if not is_round_over:
            action = "no restart while enough nodes are healthy"
        elif nodes and nodes >= self._round.shared_spec.min_nodes:
            action = "the workers restart without it"
        else:
            action = "the workers wait for another node"
        event = JobEvent(
            kind=EventKind.GROUP_FAILED,
            replica_id=self._group,
            node=loss.machine,
            evidence=f"node {loss.machine} {loss.what}",
            action=action,
            is_restarted=is_round_over,
            is_node_lost=True,
        )
        return Publish(event)
