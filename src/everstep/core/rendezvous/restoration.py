"""Lets a rendezvous continue after an outage or a restart of the lighthouse, by its nodes' reports.

A round's stage is FORMING while nodes gather, and COMPLETE while their workers run
(current_round.py).

A rendezvous writes nothing to disk. Instead each node reports its most recent round, called `last`,
in the NodeHello with which it reconnects. A round that is still running is *restored*: it is
COMPLETE at once, and gains its nodes one by one as they come back. If the reported round is over,
its nodes only keep their ranks for the next one.

Restoration also applies to the nodes of a replica group when the lighthouse keeps running, but has
lost contact to them. Their workers may train on, and may hold the job's only weights. So a lost
node keeps its place for a while, and a round that has lost all its nodes is restored until another
has begun.

A `life` is an id that changes when the lighthouse restarts. A round's `life` tells in which run of
the lighthouse it was formed.

rendezvous.py has one object of each class here. `ReconnectWindow` says how long to wait for the
nodes, and `Restoration` handles their reports.
"""

from collections.abc import Iterable

from everstep.core.messages import Effect
from everstep.core.rendezvous.current_round import CurrentRound, Stage
from everstep.core.rendezvous.node_messages import NodeMissed, RoundDissolved, RoundInfo
from everstep.core.rendezvous.rendezvous_nodes import Node, RendezvousConfig
from everstep.core.rendezvous.rounds import Rounds, send_to
from everstep.core.types import REPLICA_ID_CHARS_MAX, Log

_CONTINUED_WITHOUT = "the others continued without this node, because it was unresponsive"
# The loss of contact to a node excuses failures of workers for this many timeouts of a node. That
# covers the wait for the node, and the job's own wait for its groups after an outage (rule G3).
EXCUSE_TIMEOUTS = 3


class ReconnectWindow:
    """Gives the nodes time to reconnect after an outage or a restart of the lighthouse.

    The window opens when the lighthouse sets up the rendezvous, and lasts `reconnect_timeout_s`. If
    the rendezvous learns in this time that the lighthouse has restarted, it waits for its earlier
    nodes until they are all back or the window ends. It learns of a restart from
    `config.has_run_before`, or from a node's hello.

    `wait_until` opens the window again, for nodes that this lighthouse has lost.
    """

    def __init__(self) -> None:
        # When the window ends, whether or not the rendezvous waits for nodes.
        self._ends_at = 0.0
        # When the wait for the nodes ends, or None if the rendezvous is not waiting for them.
        # No new round is formed during the wait.
        self.deadline: float | None = None
        # Whether the current wait is for nodes from before a restart.
        self.is_after_restart = False

    def open(self, config: RendezvousConfig, now: float) -> None:
        self._ends_at = now + config.reconnect_timeout_s
        if config.has_run_before:
            self.note_restart(now)

    def note_restart(self, now: float) -> None:
        """Wait for the other nodes too, since a hello shows that the lighthouse has restarted."""
        if now < self._ends_at:
            self.wait_until(self._ends_at)
            self.is_after_restart = True

    def wait_until(self, at: float) -> None:
        self.deadline = at if self.deadline is None else max(self.deadline, at)

    def end(self, now: float) -> None:
        """Stop waiting. A later hello from before the restart does not start the wait again."""
        self.deadline = None
        self.is_after_restart = False
        self._ends_at = now


class Restoration:
    """Handles the last round that a node reports when it reconnects, after a restart or not."""

    def __init__(self, config: RendezvousConfig, round_: CurrentRound, rounds: Rounds) -> None:
        self._config = config
        self._round = round_
        self._rounds = rounds
        # The barrier gathers the nodes for the next round. Its `previous_ranks` holds their ranks
        # in the round before.
        self._barrier = rounds.barrier
        # The number and size of the newest round that a node has reported from before a restart of
        # the lighthouse. They are 0 if there is none.
        self._pre_restart_number = 0
        self._pre_restart_size = 0
        # What the nodes of that round have reported of it, by rank.
        self._pre_restart_reports: dict[int, RoundInfo] = {}

    def take_report(
        self, node: Node, last: RoundInfo, *, claims_membership: bool, awaits_reconnects: bool
    ) -> list[Effect]:
        """Handle a hello's report that the node's last round is `last`.

        With `claims_membership`, the node believes that it is still in that round. With
        `awaits_reconnects`, the lighthouse still waits for the nodes from before its restart.
        """
        self._rounds.note_round_number(last.round)
        if awaits_reconnects:
            self._note_pre_restart_report(last)
        if not claims_membership:
            if awaits_reconnects:
                # The node was between two rounds when the lighthouse restarted.
                self._remember_rank(node, last)
            return []
        if self._round.has(node.spec.node_id, last.round):
            # Only the node's link had failed, and the node is still in its round. It may have
            # missed the message that other nodes wait for the next round.
            return self._rounds.resend_waiting(node)
        # A round is *deserted* if it ended because all its nodes were lost. None of them was told,
        # so its workers may still run.
        if node.spec.is_of_replica_group and last.round == self._rounds.deserted:
            self._rounds.restore(last)
        if awaits_reconnects:
            return self._rejoin(node, last)
        if node.spec.is_of_replica_group and self._round.has_place_for(last):
            return self._put_back(node, last) + self.tell_of_loss(node.spec.machine_name, [node])
        # The node is out of the round without knowing it.
        return send_to(node, RoundDissolved(last.round, _CONTINUED_WITHOUT))

    def _note_pre_restart_report(self, last: RoundInfo) -> None:
        """Keep the reports of the newest round only. `take_missing` finds lost nodes by them."""
        known = next(iter(self._pre_restart_reports.values()), last)
        if last.round.n > known.round.n:
            self._pre_restart_reports.clear()
        if last.round.n >= known.round.n:
            self._pre_restart_reports[last.rank] = last

    def take_missing(self) -> dict[int, str]:
        """Return the ranks not reported since the restart, each with its machine or ""."""
        reports = self._pre_restart_reports
        self._pre_restart_reports = {}
        size = max((last.size for last in reports.values()), default=0)
        machines = {(rank + 1) % size: last.next_machine for rank, last in reports.items()}
        return {
            rank: machines.get(rank, "")[:REPLICA_ID_CHARS_MAX]
            for rank in range(size)
            if rank not in reports
        }

    def tell_of_loss(self, machine: str, nodes: Iterable[Node]) -> list[Effect]:
        """Tell these nodes that their round continues, although contact to `machine` was lost."""
        assert self._round.id is not None
        excuse_s = EXCUSE_TIMEOUTS * self._config.heartbeat_timeout_s
        missed = NodeMissed(self._round.id, machine, excuse_s)
        # Only the nodes of replica groups keep their place through a loss of contact.
        receivers = (node for node in nodes if node.spec.is_of_replica_group)
        return [effect for node in receivers for effect in send_to(node, missed)]

    @property
    def may_nodes_reconnect(self) -> bool:
        """Whether a round lacks nodes that could still come back to it."""
        return self._round.has_free_ranks or self._rounds.deserted is not None

    @property
    def are_all_back(self) -> bool:
        """Whether all nodes of the last round before the lighthouse's restart have reconnected."""
        # If that round was restored, the nodes that are back are in it. If that round was over,
        # `_remember_rank` has noted them in the barrier.
        is_restored = self._round.stage is Stage.COMPLETE
        back = self._round.ranks if is_restored else self._barrier.previous_ranks
        return self._pre_restart_size > 0 and len(back) == self._pre_restart_size

    def _rejoin(self, node: Node, last: RoundInfo) -> list[Effect]:
        """Put a node back into the round that it claims to be in, or tell it that it is out."""
        out: list[Effect] = []
        is_from_before_restart = last.round.life != self._config.life
        # The rounds with numbers up to `highest_ended_number` are over, for example because a node
        # has asked for the next one. A round with a higher number may still be running.
        if is_from_before_restart and last.round.n > self._rounds.highest_ended_number:
            out += self._restore(last)
        # The node has a place if the current round is the reported one, and its old rank is free.
        if not self._round.has_place_for(last):
            self._remember_rank(node, last)
            return out + send_to(node, RoundDissolved(last.round, _CONTINUED_WITHOUT))
        return out + self._put_back(node, last)

    def _put_back(self, node: Node, last: RoundInfo) -> list[Effect]:
        self._round.put_back(node.spec.node_id, last)
        out = self._rounds.resend_waiting(node)
        are_enough_back = not self._round.has_too_few_nodes
        if are_enough_back:
            fields: dict[str, object] = {
                "group": self._config.group,
                "round": str(self._round.id),
                "nodes": self._round.size,
            }
            out.append(Log("round continues, its nodes are back", fields))
        return out

    def _restore(self, last: RoundInfo) -> list[Effect]:
        """Make the reported round `last` the current round, if the current one can be replaced.

        The current round is replaced if it is still FORMING, or if it is COMPLETE but older than
        `last`. The restored round starts empty, and `_rejoin` adds its nodes.
        """
        out: list[Effect] = []
        complete_id = self._round.id if self._round.stage is Stage.COMPLETE else None
        if complete_id is not None and complete_id.n < last.round.n:
            # Dissolving the older round sets the stage to FORMING, so `last` is restored below.
            out += self._rounds.dissolve("a node has come back from a later round")
        if self._round.stage is Stage.FORMING:
            self._rounds.restore(last)
            self._pre_restart_number = last.round.n
            self._pre_restart_size = last.size
        return out

    def _remember_rank(self, node: Node, last: RoundInfo) -> None:
        """Note the rank that a node had before the restart, so that it keeps it in the next round.

        This is for a node whose round `last` is over. The rank is noted only while the next round
        is FORMING, and only if no node has reported a newer round from before the restart.
        """
        is_from_before_restart = last.round.life != self._config.life
        if self._round.stage is not Stage.FORMING or not is_from_before_restart:
            return
        if last.round.n > self._pre_restart_number:
            # This node knows a newer round, so forget the ranks that were noted for an older one.
            self._barrier.reopen(previous_ranks={})
            self._pre_restart_number = last.round.n
            self._pre_restart_size = last.size
        if last.round.n == self._pre_restart_number:
            self._barrier.previous_ranks[node.spec.node_id] = last.rank
            if node.spec.node_id not in self._barrier.arrived:
                # The node has reconnected, but has not asked for the next round yet. The barrier
                # calls such a node absent, and waits for its request.
                self._barrier.absent.add(node.spec.node_id)
