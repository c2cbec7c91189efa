"""`everstep nodes exclude`: has a machine leave the job, unless the job would not survive that.

The machine's agents exclude it themselves, as they do when a script asks for it.
"""

from collections.abc import Sequence

from everstep.core.rendezvous.exclusions import EXCLUDED_MAX
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.status.conditions import ConditionKind
from everstep.lighthouse.orders import Orders, Status

# A refusal lists this many of the job's machines.
MACHINES_SHOWN_MAX = 8

_ADD_SPARE = "Start a spare first, with the same `everstep run` command on another machine"


def exclude_node(machine: str, status: Status, orders: Orders, min_replicas: int) -> str:
    """Send the orders, and return the answer for the operator. Raises LookupError to refuse.

    `min_replicas` applies to a job with replica groups.
    """
    links = orders.registry.specs()
    if machine in status["excluded_nodes"] or any(
        node.machine_name == machine and orders.is_leaving(link)
        for link, (_, node) in links.items()
    ):
        raise LookupError(f"node {machine} is excluded already")
    # The agents of excluded machines may still be connected, but are about to go.
    staying = {
        link: node
        for link, (_, node) in links.items()
        if not orders.is_leaving(link) and node.machine_name not in status["excluded_nodes"]
    }
    here = {link: node for link, node in staying.items() if node.machine_name == machine}
    others = {link: node for link, node in staying.items() if link not in here}
    if not here:
        raise LookupError(
            f"no node {machine!r} runs workers of this job{_known([*others.values()])}"
        )
    if any(node.launched and node.launched.has_only_lighthouse for node in here.values()):
        raise _refusal(
            machine,
            "it runs the job's lighthouse, which can move only with --failover. Stop the job, and "
            "start it without this node",
        )
    if len(status["excluded_nodes"]) >= EXCLUDED_MAX:
        raise _refusal(machine, f"{EXCLUDED_MAX} nodes are excluded, the limit. Admit one first")

    spares = {node_id for it in status["rendezvous"].values() for node_id in it["spares"]}
    restarted = []
    if all(node.node_id in spares for node in here.values()):
        if len(staying) < len(links):
            raise _refusal(machine, "it may be about to replace a node that is leaving. Try again")
        outcome = "it is a spare, so the training continues"
    elif any(node.is_of_replica_group for node in here.values()):
        leaving = {group for link, (group, _) in links.items() if link not in others}
        _check_groups(machine, leaving, status, min_replicas, spares=len(spares))
        outcome = "its groups leave at a step boundary, and the others continue"
    else:
        is_only_change = len(here) == 1 and len(staying) == len(links)
        _check_world(machine, [*others.values()], status, is_only_change=is_only_change)
        if _saves_in_memory(status):
            outcome = "all ranks save after their current step, and resume from it on other nodes"
        else:
            restarted = [link for link, node in others.items() if node.node_id not in spares]
            outcome = "all workers restart on other nodes, from the latest checkpoint"
    orders.exclude(machine, restarted)
    return f"node {machine} is excluded: {outcome}"


def _refusal(machine: str, why: str) -> LookupError:
    return LookupError(f"node {machine} is not excluded: {why}")


def _known(nodes: Sequence[NodeSpec]) -> str:
    machines = list(dict.fromkeys(node.machine_name for node in nodes))
    more = ", ..." if len(machines) > MACHINES_SHOWN_MAX else ""
    return f"; its nodes: {', '.join(machines[:MACHINES_SHOWN_MAX])}{more}" if machines else ""


def _check_groups(
    machine: str, leaving: set[str], status: Status, min_replicas: int, spares: int
) -> None:
    """Raise LookupError if the job cannot train on without the groups that are `leaving`."""
    holders = {
        row["replica_id"] for row in status["members"] if row["connected"] and row["holds_state"]
    }
    staying = holders - leaving
    if staying == holders:
        return
    if not staying:
        raise _refusal(machine, "no group on another node has the job's state. Add a group first")
    if not spares and len(staying) < min_replicas:
        why = f"the job's steps need {min_replicas:,} groups, and it has no spare"
        raise _refusal(machine, f"{why}. {_ADD_SPARE}")


def _check_world(
    machine: str, others: Sequence[NodeSpec], status: Status, *, is_only_change: bool
) -> None:
    """Raise LookupError if a job without replica groups cannot continue on the `others`.

    `is_only_change` says that one node leaves, and no other.
    """
    memory = status["agents"]["memory"]
    size = max(it["size"] for it in status["rendezvous"].values())
    kept_size = max(it["kept_size"] for it in status["rendezvous"].values())
    if memory is not None and not memory["is_resizable"]:
        kept_size = size
    if not others or len(others) < others[0].min_nodes:
        raise _refusal(
            machine, f"the job has no spare, and --nnodes allows no fewer nodes. {_ADD_SPARE}"
        )
    if len(others) < kept_size:
        why = "the job has no spare, and its checkpoints fit no other size without resizable=True"
        raise _refusal(machine, f"{why}. {_ADD_SPARE}")
    if memory is None or memory["has_directory"]:
        return
    lacks_replica = ConditionKind.REPLICA_MISSING.value in memory["conditions"]
    if size == 1 or lacks_replica or not is_only_change or not _is_stepping(status):
        raise _refusal(
            machine,
            "it may have the only copy of a part of the in-memory checkpoint. Repeat the command "
            "when the job trains on several machines, or give the checkpointer a `directory`",
        )


def _is_stepping(status: Status) -> bool:
    """Return whether the latest workers have made a step, and still run."""
    attempts = status["agents"]["attempts"]
    if attempts is None:
        return False
    latest = attempts["newest"][-1]
    return latest["first_step_s_ago"] is not None and latest["ended_s_ago"] is None


def _saves_in_memory(status: Status) -> bool:
    memory = status["agents"]["memory"]
    if memory is None or ConditionKind.SAVES_FAIL.value in memory["conditions"]:
        return False
    return _is_stepping(status)
