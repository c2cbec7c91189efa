"""Remembers that a rendezvous is closed, and says when it may open again.

A closed rendezvous forms no more rounds, for example because all nodes have finished. The
lighthouse keeps it closed for `closed_kept_s` after its last node has gone, to turn latecomers
away. It opens sooner if somebody starts the job again. rendezvous.py does the closing and the
opening.
"""

from everstep.core.rendezvous.node_messages import NodeHello, RendezvousClosed
from everstep.core.rendezvous.rendezvous_nodes import NodeRoster


class Closure:
    """Whether one rendezvous is closed, and which nodes have gone since."""

    def __init__(self, roster: NodeRoster, closed_kept_s: float) -> None:
        self._roster = roster
        self._closed_kept_s = closed_kept_s
        # The message that nodes get while the rendezvous is closed. It is None while it is open.
        self.message: RendezvousClosed | None = None
        # A closed rendezvous whose nodes have all gone opens again at this instant.
        self.reopen_at: float | None = None
        # The ids of the nodes that have left, or were lost, since the rendezvous closed.
        self._disconnected_after_close: set[str] = set()

    def record_disconnect(self, node_id: str, now: float) -> None:
        """Note that a node was just removed from the roster. An open rendezvous ignores that."""
        if self.message is None:
            return
        self._disconnected_after_close.add(node_id)
        if not self._roster.nodes and self.reopen_at is None:
            self.reopen_at = now + self._closed_kept_s

    def begins_new_run(self, hello: NodeHello) -> bool:
        """Return whether this hello begins a new run, for which a closed rendezvous opens again.

        A node that has left after the closing is not a latecomer. If it comes back to join, and is
        the only node here, somebody has started the job again.
        """
        has_been_in_a_round = hello.last is not None
        knows_it_is_closed = hello.is_closed
        is_newly_started = not has_been_in_a_round and not knows_it_is_closed
        # A newly started node may send its hello before it asks to join, with `is_joining` False.
        is_about_to_join = hello.is_joining or is_newly_started
        saw_the_close = hello.node.node_id in self._disconnected_after_close
        return is_about_to_join and saw_the_close and len(self._roster.nodes) == 1

    def reopen(self) -> None:
        self.message = None
        self.reopen_at = None
        self._disconnected_after_close.clear()
