"""Nodes get their notice, die and rejoin. The others keep a leader, and find each other."""

import itertools

import pytest

from everstep.core.failover import node_list
from everstep.core.failover.cluster_inputs import ForceLead
from everstep.core.failover.messages import NodeList, TakeLead
from tests.simulator.checkers import Violation
from tests.simulator.raft_clusters import ClusterWorld, Weather
from tests.simulator.sabotage import sabotaged_clusters as sabotaged

SEEDS = [range(1), pytest.param(range(1, 40), marks=pytest.mark.soak)]


def settled(nodes, seed=0, **sabotage):
    """Return the world and its nodes: the leader, the other voters, and then the rest."""
    world = ClusterWorld(seed, nodes=nodes, endpoints=1, skew=1.0, **sabotage)
    voters = world.settle().cluster.voters
    world.run_for(1.5 + world.rng.random())
    living = world.fleet.living()
    return world, sorted(living, key=lambda n: (not n.leads, n.cluster.me not in voters))


def take_away(count, noticed, dead=(), seed=0, **sabotage):
    world, nodes = settled(count, seed, **sabotage)
    for place in dead:
        nodes[place].end(has_power=False)
    for place in noticed:
        nodes[place].give_notice(1.0)
    world.run_for(1.01)
    leader = world.fleet.leader()
    departed = {nodes[place].address for place in noticed}
    if leader is None or any(voter.address in departed for voter in leader.cluster.voters):
        raise Violation(f"a vote is kept a second after its notice: {world.described()}")
    assert all(n.cluster.raft.leader == leader.cluster.me for n in world.fleet.living())
    world.settle()


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize(
    ("count", "noticed"),
    [(2, [0]), (3, [0]), (3, [0, 1]), (3, [1, 2]), (4, [0, 1, 2]), (5, [0, 1]), (8, range(5))],
)
def test_a_notice_hands_over_the_vote_and_the_lead_within_a_second(count, noticed, seeds):
    for seed in seeds:
        take_away(count, noticed, seed=seed)


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("count", [3, 4, 5])
def test_a_notice_at_the_moment_of_another_voters_death_costs_no_majority(count, seeds):
    for seed, (noticed, dead) in itertools.product(seeds, [(0, 1), (0, 2), (1, 2), (2, 1)]):
        take_away(count, [noticed], [dead], seed)


def test_a_sabotaged_notice_is_caught():
    with pytest.raises(Violation, match="a vote is kept"):
        take_away(3, [0, 1], cluster_type=sabotaged.IgnoresItsNotice)
    with pytest.raises(Violation, match="C4"):
        take_away(4, [1], [2], cluster_type=sabotaged.ChecksNobody)


def is_handed_over_amid_writes(**sabotage):
    world, (leader, *_) = settled(3, **sabotage)
    send = world.fleet.send

    def write_after_the_request(sender, post):
        send(sender, post)
        if isinstance(post.message.body, TakeLead):
            world.clock.after(0.0, lambda: leader.write(leader.cluster.raft.entry.record))

    world.fleet.send = write_after_the_request
    # Messages keep their order, as on a TCP connection.
    world.fleet.weather = Weather(delay_s=(0.001, 0.001))
    leader.give_notice(30.0)
    return world.run_until(lambda: world.fleet.leader() not in (None, leader), 1.0)


def test_a_record_that_is_written_during_a_handover_does_not_delay_it():
    assert is_handed_over_amid_writes()
    assert not is_handed_over_amid_writes(raft_type=sabotaged.WritesOnDuringAHandover)


def leaders_leave_in_turn(world):
    while len(world.fleet.living()) > 1:
        leaver = world.fleet.leader()
        leaver.leave()
        assert world.run_until(lambda leaver=leaver: leaver.cluster is None, 2.0)
        if world.fleet.leader() is None:
            raise Violation(f"nobody leads: {world.described()}")


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 200), marks=pytest.mark.soak)])
def test_leaders_that_leave_as_soon_as_they_lead_always_have_a_successor(seeds):
    for seed in seeds:
        world, _ = settled(5, seed)
        leaders_leave_in_turn(world)


def all_get_their_notice(**sabotage):
    world, nodes = settled(3, **sabotage)
    for node in nodes:
        node.give_notice(30.0)
        world.run_for(0.05)
    world.run_for(2.0)
    assert (world.fleet.leader(), nodes[0].cluster.raft.term) == (nodes[0], 1)
    leaders_leave_in_turn(world)


def test_if_all_have_a_notice_the_lighthouse_moves_only_when_its_agent_exits():
    all_get_their_notice()
    with pytest.raises(Violation, match="nobody leads"):
        all_get_their_notice(cluster_type=sabotaged.NeverStandsIn)


def nodes_without_a_vote_die_with_the_leader(count=7, **sabotage):
    world, nodes = settled(count, **sabotage)
    for node in (nodes[0], *nodes[5:]):
        node.end(has_power=False)
    world.run_for(8.0)
    for node in nodes[5:]:
        node.remembered = ()
        node.start()
    world.settle()


def all_voters_die_and_another_node_is_made_to_lead(**sabotage):
    world, nodes = settled(8, **sabotage)
    for node in nodes[:5]:
        node.end(has_power=False)
    world.run_for(3.0)
    nodes[-1].feed(ForceLead())
    world.settle()


@pytest.mark.parametrize(
    "story",
    [nodes_without_a_vote_die_with_the_leader, all_voters_die_and_another_node_is_made_to_lead],
)
def test_a_new_leader_calls_nodes_that_it_has_never_heard(story):
    story()
    with pytest.raises(Violation, match="C4"):
        story(cluster_type=sabotaged.ListsNoNodes)


@pytest.mark.parametrize("count", [26, pytest.param(200, marks=pytest.mark.soak)])
def test_every_lost_node_is_called_however_many_are_lost(count):
    nodes_without_a_vote_die_with_the_leader(count)


def test_a_month_of_daily_replacements_leaves_the_list_and_the_calls_bounded():
    nodes = NodeList()
    for first in range(0, 30_001, 500):
        present = [f"n{number}:1" for number in range(first, first + 1000)]
        nodes = node_list.revised(nodes, present, is_stable=lambda _: True)
    assert (len(nodes.living), len(nodes.lost), nodes.lost[-1]) == (1000, 1016, "n29999:1")
    rounds = [node_list.invited(nodes.lost, number) for number in range(20)]
    assert max(map(len, rounds)) == 66
    assert set().union(*rounds) == set(nodes.lost)
