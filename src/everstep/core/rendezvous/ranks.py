"""Chooses the nodes that take part in a round, and their ranks, by one of three policies; also the ranks of workers."""

import enum
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from everstep.core.types import natural_key

if TYPE_CHECKING:
    from everstep.core.rendezvous.node_messages import NodeSpec


class RankPolicy(str, enum.Enum):
    """Where a node's rank comes from."""

    # survivors keep theirs, newcomers fill the gaps, in natural order of their ids
    PREVIOUS = "previous"
    # the scheduler's number of the node, in every round; no spares
    INFRASTRUCTURE = "infrastructure"
    TOPOLOGY = "topology"  # nodes of one domain next to each other, whole domains first


def assign(nodes: "Sequence[NodeSpec]", previous: Mapping[str, int]) -> tuple[str, ...]:
    """The ids of at most `max_nodes` of these nodes, in rank order. Nodes that are not named are spares.

    `nodes` are in the order of their arrival; the settings are those of the first. `previous` has the ranks of the
    round before.
    """
    first = nodes[0]
    if first.ranks is RankPolicy.INFRASTRUCTURE:
        numbers = {node.node_id: node.infrastructure_rank for node in nodes}
        ids = sorted(
            numbers, key=lambda i: (numbers[i] is None, numbers[i] or 0, natural_key(i), i)
        )
        return tuple(ids[: first.max_nodes])
    if first.ranks is RankPolicy.TOPOLOGY:
        return tuple(_by_domain(nodes, first.domain_size)[: first.max_nodes])
    return _keeping_ranks([node.node_id for node in nodes], previous, first.max_nodes)


def _keeping_ranks(ids: list[str], previous: Mapping[str, int], nodes_max: int) -> tuple[str, ...]:
    survivors = sorted((i for i in ids if i in previous), key=previous.__getitem__)
    chosen = [*survivors, *(i for i in ids if i not in previous)][:nodes_max]
    ranks: dict[int, str] = {}
    for survivor in survivors:
        if survivor in chosen and previous[survivor] < len(chosen):
            ranks.setdefault(previous[survivor], survivor)
    placed = set(ranks.values())
    # First those for whose ranks the world has become too small.
    rest = [i for i in survivors if i in chosen and i not in placed]
    rest += sorted((i for i in chosen if i not in previous), key=lambda i: (natural_key(i), i))
    return tuple(ranks[rank] if rank in ranks else rest.pop(0) for rank in range(len(chosen)))


def _by_domain(nodes: "Sequence[NodeSpec]", domain_size: int) -> list[str]:
    """Whole domains first, each with its nodes together. Nodes beyond a domain's size come after them."""
    domains: dict[str, list[str]] = {}
    for node in sorted(nodes, key=lambda n: (natural_key(n.node_id), n.node_id)):
        domains.setdefault(node.domain, []).append(node.node_id)
    alone = domains.pop("", [])
    size = domain_size or max(map(len, domains.values()), default=0)
    whole: list[str] = []
    broken: list[str] = []
    for domain in sorted(domains, key=lambda name: (natural_key(name), name)):
        members = domains[domain]
        count = len(members) // size * size
        whole += members[:count]
        broken += members[count:]
    return [*whole, *broken, *alone]


class WorkerRanks(msgspec.Struct, frozen=True, array_like=True):
    """A node's share of the ranks: its workers have `local_world_size` ranks from each base on."""

    base_rank: int
    world_size: int
    base_role_rank: int
    role_world_size: int


def worker_ranks(nodes: "Sequence[NodeSpec]") -> tuple[WorkerRanks, ...]:
    """For the nodes in rank order, as torchrun's agent numbers workers: within the job, and within their role."""
    role_sizes: dict[str, int] = {}
    for node in nodes:
        role_sizes[node.role] = role_sizes.get(node.role, 0) + node.local_world_size
    world_size = sum(role_sizes.values())
    found = []
    base, role_bases = 0, dict.fromkeys(role_sizes, 0)
    for node in nodes:
        found.append(WorkerRanks(base, world_size, role_bases[node.role], role_sizes[node.role]))
        base += node.local_world_size
        role_bases[node.role] += node.local_world_size
    return tuple(found)
