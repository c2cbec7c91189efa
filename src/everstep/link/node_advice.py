"""An agent's messages when the rendezvous gives it no rank: why it waits, or why it is refused.

The rendezvous clients of a node (node.py, group_assignment.py) use these texts.
"""

import functools
import logging

from everstep.core.rendezvous.node_messages import NodeRefusal, NodeRefused, NodeSpec
from everstep.core.status.explanation import exact_span
from everstep.errors import ConfigError, NodeExcluded, NodeNeededElsewhere, RendezvousTimedOut
from everstep.link.websocket.dial import LinkTarget
from everstep.logs import announce

# A newly started lighthouse keeps places free until the job's previous nodes have had time to
# reconnect. A waiting node cannot tell whether that is why it waits, or whether it is a spare. So
# its lines begin with these words.
WAITING_PREFIX = "waiting: this takes a few seconds if the lighthouse has just started or moved"

log = logging.getLogger("everstep.rendezvous")


def say_who_is_missing(spec: NodeSpec) -> None:
    """Log why a node with these settings may still be waiting for a round."""
    # With `any_group`, the lighthouse may send this node to any group that lacks a node.
    if spec.any_group and spec.max_nodes == 1:
        _say_spare_once()
    elif spec.any_group:
        announce(
            log,
            "%s. If it takes longer, nodes are missing (a replica group needs %d nodes), "
            "or all groups are complete and this one is a spare",
            WAITING_PREFIX,
            spec.min_nodes,
        )
    elif spec.min_nodes > 1:
        announce(
            log,
            "waiting for other nodes: this job needs %d; start it on each, with the same --rdzv-id "
            "and address. If it has enough, this node is a spare",
            spec.min_nodes,
        )
    elif spec.max_nodes == 1:
        announce(
            log,
            "%s. If it takes longer, another node already runs these workers, and this one is its "
            "spare; a separate replica group needs a different --replica-group-id",
            WAITING_PREFIX,
        )


def say_deadline(spec: NodeSpec, waited_s: float) -> None:
    """Log how long a job that has been running still waits for its missing nodes."""
    announce(
        log,
        "waiting for other nodes: the job fails in %s unless %d nodes have joined by then "
        "(--rdzv-conf join_timeout=%g). To replace a lost node, run the same command on another",
        exact_span(max(0.0, spec.join_timeout_s - waited_s)),
        spec.min_nodes,
        spec.join_timeout_s,
    )


# Each replica group of a node has its own client. The cache limits them to one line in total.
@functools.cache
def _say_spare_once() -> None:
    announce(
        log,
        "%s. If it takes longer, this node is a spare, and replaces the first node that fails",
        WAITING_PREFIX,
    )


def refusal_error(refusal: NodeRefused, target: LinkTarget, machine_name: str) -> Exception:
    """Return the error to raise on the machine `machine_name`, which the lighthouse has refused."""
    match refusal.code:
        case NodeRefusal.EXCLUDED:
            admit = target.command("nodes", "admit", machine_name)
            return NodeExcluded(f"{refusal.detail}. Repair it, then run `{admit}`")
        case NodeRefusal.NEEDED_ELSEWHERE:
            return NodeNeededElsewhere(refusal.needed_in)
        case NodeRefusal.TIMEOUT:
            return RendezvousTimedOut(refusal.detail)
        case NodeRefusal.NODE_ID_TAKEN | NodeRefusal.BAD_CONFIG:
            return ConfigError(refusal.detail)
