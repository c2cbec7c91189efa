"""Chooses the checkpoint from which a restart resumes, and says which node holds which parts."""

import collections
from collections.abc import Collection, Sequence

from everstep.core.memory.messages import CheckpointId, Choice, FailureKind, Holdings, Part

NONE_LEFT = "no complete checkpoint is in memory"


def choose(holdings: Sequence[Holdings], world_size: int) -> Choice:
    """Choose the newest complete checkpoint, given what each node of the new attempt holds."""
    previous = max(node.attempt.generation for node in holdings)
    survivors = [node for node in holdings if node.attempt.generation == previous]
    worst = max((node.attempt for node in survivors), key=lambda attempt: attempt.failure)
    # The loss of a node explains whatever has happened on the others.
    failure = worst.failure if len(survivors) >= worst.nodes else FailureKind.KILLED

    oldest_valid = max(node.oldest_valid for node in holdings)
    by_checkpoint = collections.defaultdict(set)
    for node in holdings:
        for part in node.parts:
            if part.checkpoint >= oldest_valid:
                by_checkpoint[part.checkpoint].add(part)
    complete = [key for key, parts in by_checkpoint.items() if _is_complete(key, parts)]
    newest = max(complete, default=None)
    saved_world_size = max(by_checkpoint).world_size if by_checkpoint else world_size

    reason = ""
    if failure is FailureKind.RAISED:
        reason = f"the script failed after its last resume from memory ({worst.cause})"
    elif saved_world_size != world_size:
        reason = f"the world size has changed from {saved_world_size} to {world_size}"
    elif newest is None and (by_checkpoint or any(node.reached for node in holdings)):
        reason = NONE_LEFT
    checkpoint = None if reason else newest
    return Choice(
        generation=previous + 1,
        nodes=len(holdings),
        checkpoint=checkpoint,
        reason=reason,
        drops_all=failure is FailureKind.RAISED,
        reached=max(checkpoint.step, *(node.reached for node in survivors)) if checkpoint else 0,
        # Without this limit, a collective that fails at each attempt would restart the job forever.
        excuses_communication=failure is not FailureKind.COMMUNICATION,
    )


def replicated_node(node: int, nodes: int) -> int | None:
    """Return the node whose replica this one holds, or None in a job of one node.

    The two are as far apart as possible, since neighbors tend to share a rack.
    """
    return (node + nodes // 2) % nodes if nodes > 1 else None


def needed_parts(
    checkpoint: CheckpointId,
    node: int,
    ranks_by_node: Sequence[Sequence[int]],
    holdings: Sequence[Holdings],
) -> list[Part]:
    """Return what a node must hold of a complete checkpoint, including the replica."""
    ranks = list(ranks_by_node[node])
    if (partner := replicated_node(node, len(ranks_by_node))) is not None:
        ranks += ranks_by_node[partner]
    shared = _shared_parts(checkpoint, holdings[node].parts)
    if not shared:
        shared = _shared_parts(checkpoint, {part for each in holdings for part in each.parts})
    return [*(Part(checkpoint, rank) for rank in ranks), *shared]


def _is_complete(checkpoint: CheckpointId, parts: Collection[Part]) -> bool:
    has_all_ranks = all(Part(checkpoint, rank) in parts for rank in range(checkpoint.world_size))
    return has_all_ranks and bool(_shared_parts(checkpoint, parts))


def _shared_parts(checkpoint: CheckpointId, parts: Collection[Part]) -> list[Part]:
    """Return a full set of slices, if there is one. Each node has one slice per rank."""
    for slices in sorted({part.slices for part in parts} - {0}):
        wanted = [Part(checkpoint, index, slices) for index in range(slices)]
        if all(part in parts for part in wanted):
            return wanted
    return []
