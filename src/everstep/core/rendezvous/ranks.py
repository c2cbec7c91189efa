"""Chooses the nodes of a rendezvous round, their ranks, and the ranks of their workers."""

import math
from collections.abc import Iterable, Mapping, Sequence

from everstep.core.rendezvous.node_messages import NodeSpec, RankPolicy, WorkerRanks
from everstep.core.types import natural_key


def assign(
    nodes: Sequence[NodeSpec], previous: Mapping[str, int], max_nodes: int | None = None
) -> tuple[str, ...]:
    """Choose at most `max_nodes` nodes for a round, and return their ids in rank order.

    `nodes` are in the order of their arrival, and the first one's settings are used. `previous`
    has the ranks of the round before. The nodes that are not chosen wait as spares.
    """
    settings = nodes[0]
    max_nodes = max_nodes or settings.max_nodes
    if settings.ranks is RankPolicy.INFRASTRUCTURE:
        return tuple(_by_infrastructure(nodes)[:max_nodes])
    if settings.ranks is RankPolicy.TOPOLOGY:
        return tuple(_by_domain(nodes, settings.domain_size)[:max_nodes])
    return _keeping_ranks([node.node_id for node in nodes], previous, max_nodes)


def _in_natural_order(names: Iterable[str]) -> list[str]:
    """Sort names as people do: "node2" comes before "node10"."""
    return sorted(names, key=lambda name: (natural_key(name), name))


def _by_infrastructure(nodes: Sequence[NodeSpec]) -> list[str]:
    """Order the nodes by the scheduler's numbers. Nodes without a number come last."""
    numbers = {node.node_id: node.infrastructure_rank for node in nodes}

    def sort_key(node_id: str) -> float:
        number = numbers[node_id]
        return math.inf if number is None else number

    return sorted(_in_natural_order(numbers), key=sort_key)


def _keeping_ranks(ids: list[str], previous: Mapping[str, int], nodes_max: int) -> tuple[str, ...]:
    """Order the nodes so that as many as possible keep the ranks that they had.

    Suppose that a, b, c and d had the ranks 0 to 3, and b has died. Now there are only the ranks 0
    to 2. So a and c keep theirs, and d is *displaced* to the free rank 1. If a newcomer had come
    in b's place, d would keep rank 3, and the newcomer would get rank 1.
    """
    # Survivors of the round before are chosen first, and then newcomers as they have arrived.
    survivors = [node_id for node_id in ids if node_id in previous]
    survivors = sorted(survivors, key=previous.__getitem__)[:nodes_max]
    newcomers = [node_id for node_id in ids if node_id not in previous]
    newcomers = newcomers[: nodes_max - len(survivors)]
    size = len(survivors) + len(newcomers)

    kept: dict[int, str] = {}
    displaced: list[str] = []
    for survivor in survivors:
        rank = previous[survivor]
        if rank < size and rank not in kept:
            kept[rank] = survivor
        else:
            displaced.append(survivor)

    # Free ranks go first to the survivors whose old ranks no longer exist, and then to newcomers.
    gap_fillers = iter(displaced + _in_natural_order(newcomers))
    return tuple(kept[rank] if rank in kept else next(gap_fillers) for rank in range(size))


def _by_domain(nodes: Sequence[NodeSpec], domain_size: int) -> list[str]:
    """Order the nodes: complete domains, then leftover nodes, then nodes without a domain.

    With a `domain_size` of 4, a domain of 9 nodes counts as two complete domains and one leftover
    node. A `domain_size` of 0 means the size of the largest domain.
    """
    domains: dict[str, list[str]] = {}
    for node in nodes:
        domains.setdefault(node.domain, []).append(node.node_id)
    without_domain = _in_natural_order(domains.pop("", []))
    size = domain_size or max(map(len, domains.values()), default=0)
    whole: list[str] = []
    rest: list[str] = []
    for domain in _in_natural_order(domains):
        members = _in_natural_order(domains[domain])
        in_whole_domains = len(members) - len(members) % size
        whole += members[:in_whole_domains]
        rest += members[in_whole_domains:]
    return [*whole, *rest, *without_domain]


def worker_ranks(nodes: Sequence[NodeSpec]) -> tuple[WorkerRanks, ...]:
    """Number the workers of these nodes, which are in rank order.

    As under torchrun, a worker has one rank within the job and one within its role.
    """
    role_sizes: dict[str, int] = {}
    for node in nodes:
        role_sizes[node.role] = role_sizes.get(node.role, 0) + node.local_world_size
    world_size = sum(role_sizes.values())
    ranks = []
    base = 0
    role_bases = dict.fromkeys(role_sizes, 0)
    for node in nodes:
        ranks.append(WorkerRanks(base, world_size, role_bases[node.role], role_sizes[node.role]))
        base += node.local_world_size
        role_bases[node.role] += node.local_world_size
    return tuple(ranks)
