"""Ranks: what each policy promises, and that workers are numbered as torchrun's agent numbers them."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from everstep.core.messages import SendToNodes
from everstep.core.rendezvous.exclusions import Exclusions
from everstep.core.rendezvous.node_messages import (
    NodeHello,
    NodeRefused,
    NodeSpec,
    RankPolicy,
    WorkerRanks,
)
from everstep.core.rendezvous.ranks import assign, worker_ranks
from everstep.core.rendezvous.rendezvous import RendezvousConfig, RendezvousMachine
from everstep.core.rendezvous.rendezvous_events import NodeMessage


def nodes(*ids: str, most: int = 9, ranks: RankPolicy = RankPolicy.PREVIOUS) -> list[NodeSpec]:
    """In the order of their arrival."""
    return [NodeSpec(node_id=node_id, nonce="", max_nodes=most, ranks=ranks) for node_id in ids]


def test_newcomers_are_ranked_in_natural_order() -> None:
    assert assign(nodes("node10", "node2", "node1"), {}) == ("node1", "node2", "node10")


def test_survivors_keep_their_ranks_and_newcomers_fill_the_gaps() -> None:
    arrived = nodes("c", "new10", "a", "new2")
    assert assign(arrived, {"c": 2, "a": 0}) == ("a", "new2", "c", "new10")


def test_a_survivor_whose_rank_is_beyond_the_smaller_world_takes_the_first_gap() -> None:
    assert assign(nodes("d", "b", "c"), {"d": 3, "b": 1, "c": 2}) == ("d", "b", "c")


def test_survivors_go_before_newcomers_and_these_by_arrival() -> None:
    assert assign(nodes("z", "y", "x", most=2), {"x": 0}) == ("x", "z")


@given(
    previous=st.lists(st.one_of(st.none(), st.integers(0, 12)), max_size=14),
    nodes_max=st.integers(1, 12),
)
def test_previous_gives_every_rank_once_and_moves_no_survivor_without_need(
    previous: list[int | None], nodes_max: int
) -> None:
    held = {
        f"n{i}": rank
        for i, rank in enumerate(previous)
        if rank is not None and rank not in previous[:i]
    }
    arrived = [f"n{i}" for i in range(len(previous))]
    chosen = assign(nodes(*arrived, most=nodes_max), held) if arrived else ()
    assert len(chosen) == len(set(chosen)) == min(nodes_max, len(arrived))
    for node_id, rank in held.items():
        if rank < len(chosen) and node_id in chosen:
            assert chosen[rank] == node_id


def test_infrastructure_ranks_are_the_schedulers_numbers_in_every_round() -> None:
    numbers = {"a": 2, "b": 0, "c": 1}
    specs = nodes(*numbers, ranks=RankPolicy.INFRASTRUCTURE)
    arrived = [
        msgspec.structs.replace(spec, infrastructure_rank=numbers[spec.node_id]) for spec in specs
    ]
    assert assign(arrived, {"a": 0, "b": 1, "c": 2}) == ("b", "c", "a")
    assert assign(arrived[:2], {}) == ("b", "a")  # a lost node's number is closed up, in order


def test_topology_puts_whole_domains_first_and_keeps_each_together() -> None:
    racks = {"n1": "rack10", "n2": "rack2", "n3": "rack1", "n4": "rack10", "n5": "rack2", "n6": ""}

    def assigned(most: int, domain_size: int = 0) -> tuple[str, ...]:
        specs = nodes(*racks, most=most, ranks=RankPolicy.TOPOLOGY)
        return assign(
            [
                msgspec.structs.replace(s, domain=racks[s.node_id], domain_size=domain_size)
                for s in specs
            ],
            {},
        )

    assert assigned(9) == ("n2", "n5", "n1", "n4", "n3", "n6")
    assert assigned(4) == ("n2", "n5", "n1", "n4")  # spares come from broken domains
    assert assigned(9, domain_size=1)[:1] == ("n3",)


def running(role: str, workers: int) -> NodeSpec:
    return NodeSpec(node_id="n", nonce="n", role=role, local_world_size=workers)


def test_workers_are_numbered_over_the_job_and_within_their_role() -> None:
    found = worker_ranks([running("t", 2), running("p", 1), running("t", 4)])
    assert found == (
        WorkerRanks(base_rank=0, world_size=7, base_role_rank=0, role_world_size=6),
        WorkerRanks(base_rank=2, world_size=7, base_role_rank=0, role_world_size=1),
        WorkerRanks(base_rank=3, world_size=7, base_role_rank=2, role_world_size=6),
    )


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 8)), min_size=1, max_size=12))
def test_ranks_of_workers_are_consecutive_and_unique(shape: list[tuple[str, int]]) -> None:
    roles = [running(role, size) for role, size in shape]
    found = worker_ranks(roles)
    ranks = [
        r.base_rank + i
        for r, node in zip(found, roles, strict=True)
        for i in range(node.local_world_size)
    ]
    assert ranks == list(range(found[0].world_size))
    for role in set("abc"):
        mine = [(r, n) for r, n in zip(found, roles, strict=True) if n.role == role]
        numbers = [r.base_role_rank + i for r, n in mine for i in range(n.local_world_size)]
        assert numbers == list(range(sum(n.local_world_size for _, n in mine)))
        assert all(r.role_world_size == len(numbers) for r, _ in mine)


def test_two_nodes_with_one_number_are_told_where_it_comes_from_and_what_to_change() -> None:
    def refusals(numbers: list[int], ranks: RankPolicy) -> list[str]:
        machine = RendezvousMachine(RendezvousConfig(group="", life="life1"), Exclusions())
        effects = []
        for link, spec in enumerate(nodes("a", "b", ranks=ranks)):
            node = msgspec.structs.replace(spec, infrastructure_rank=numbers[link])
            effects += machine.receive(NodeMessage(link, NodeHello(group="", node=node)), 0.0)
        sent = [effect.message for effect in effects if isinstance(effect, SendToNodes)]
        return [message.detail for message in sent if isinstance(message, NodeRefused)]

    (detail,) = refusals([1, 1], RankPolicy.INFRASTRUCTURE)
    assert "nodes a and b both have number 1, from --node-rank" in detail
    assert "give each node a different number" in detail
    assert refusals([1, 0], RankPolicy.INFRASTRUCTURE) == []
    assert "--rdzv-conf ranks=previous" in detail
    assert refusals([1, 1], RankPolicy.PREVIOUS) == []
