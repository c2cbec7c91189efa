"""Decides whether a new process may take the node_id of a process that is still connected.

The new process is a *contender*. The old process may be alive, or may have died without closing its
link. Until that is known, each hello of the contender is answered by closing its link, so that it
tries again. If the old process times out meanwhile, rendezvous.py gives the id to the contender. If
the old process sends a message, it is alive, and the contender is refused.
"""

from everstep.core.messages import Close, Effect, SendToNodes
from everstep.core.rendezvous.node_messages import NodeHello, NodeRefusal, NodeRefused
from everstep.core.rendezvous.rendezvous_nodes import Node
from everstep.core.types import BoundedDict

# The maximum number of remembered contenders.
CONTENDERS_MAX = 1000


class Contenders:
    """The contenders of one rendezvous."""

    def __init__(self, heartbeat_interval_s: float) -> None:
        self._heartbeat_interval_s = heartbeat_interval_s
        # For each contender, the time after which a message of the old process proves that it
        # lives. The key is the contender's nonce.
        self._proof_of_life_after: dict[str, float] = BoundedDict(CONTENDERS_MAX)

    def answer(self, old: Node, link: int, hello: NodeHello, now: float) -> list[Effect]:
        """Answer a contender that has sent `hello` on `link`, and claims the node_id of `old`."""
        node_id = hello.node.node_id
        nonce = hello.node.nonce
        if nonce not in self._proof_of_life_after:
            # A message that arrives sooner may have been sent just before the old process died.
            self._proof_of_life_after[nonce] = now + self._heartbeat_interval_s
        if old.last_seen_at < self._proof_of_life_after[nonce]:
            why = (
                f"node id {node_id} is connected from another process; checking whether that "
                "process is alive"
            )
            return [Close(link, why)]
        why = (
            f"node id {node_id} belongs to another live process of group {hello.group!r}: give "
            "each node a unique id"
        )
        return [SendToNodes(NodeRefused(NodeRefusal.NODE_ID_TAKEN, why), (link,))]
