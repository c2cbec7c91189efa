"""Two jobs with one token and one id stay apart, and a node that rejoins finds its own."""

import pytest

from everstep.core.failover.messages import JobPhase
from tests.simulator.checkers import Violation
from tests.simulator.raft_clusters import PORT, ClusterWorld
from tests.simulator.sabotage import sabotaged_clusters as sabotaged


def without(*lost, nodes=5, **sabotage):
    """Return a job that began at n0, and trains on after these nodes were stopped."""
    world = ClusterWorld(0, nodes=nodes, endpoints=1, skew=1.0, **sabotage)
    world.settle()
    for name in lost:
        stop(world, name)
    return world


def stop(world, name):
    world.nodes[name].leave()
    world.run_for(6.0)


def start(world, name, endpoints, job="first"):
    """Start an agent. A machine remembers voters only for the same `--rdzv-endpoint`."""
    node = world.nodes.get(name) or world.fleet.add(name)
    endpoints = tuple(f"{host}:{PORT}" for host in endpoints.split(","))
    if endpoints != node.endpoints:
        node.remembered = ()
    node.job = job
    node.endpoints = endpoints
    node.start()
    return node


def clusters(world, *names):
    world.run_for(3.0)
    return {world.nodes[name].cluster.id for name in names}


def another_job_begins_on_lost_nodes(**sabotage):
    world = without("n3", "n4", **sabotage)
    start(world, "n4", "n3", "second")
    world.run_for(2.0)
    start(world, "n3", "n3", "second")
    assert clusters(world, "n3", "n4") == {"n3.2"}


def another_job_gets_the_first_node(**sabotage):
    world = without("n0", "n4", **sabotage)
    start(world, "n0", "n5", "second")
    world.run_for(2.0)
    start(world, "n5", "n5", "second")
    assert clusters(world, "n0", "n5") == {"n5.1"}

    rejoined = start(world, "n4", "n0")
    assert clusters(world, "n1", "n4") == {"n0.1"}
    assert rejoined.cluster.other_jobs == {f"n0:{PORT}": (f"n5:{PORT}",)}


def another_job_runs_on_a_remembered_voter(**sabotage):
    world = without(nodes=3, **sabotage)
    for node in world.nodes.values():
        node.end(has_power=True)
    start(world, "n2", "n2", "second")
    world.run_for(1.0)
    start(world, "n0", "n0")
    start(world, "n1", "n0")
    assert clusters(world, "n0", "n1") == {"n0.2"}


@pytest.mark.parametrize(
    "story",
    [
        another_job_begins_on_lost_nodes,
        another_job_gets_the_first_node,
        another_job_runs_on_a_remembered_voter,
    ],
)
def test_no_job_takes_the_nodes_of_another(story):
    story()
    with pytest.raises(Violation, match="C5"):
        story(cluster_type=sabotaged.TakesAnyJobForItsOwn)


@pytest.mark.parametrize(
    ("name", "endpoints", "others_lost"),
    [
        ("n0", "n0.example", ()),
        ("n0", "n1", ()),
        ("n3", "n0.example", ()),
        ("n3", "n3,n0.example", ()),
        ("n3", "n3,n0", ("n0",)),
        ("n3", "n3,n1", ("n0",)),
        ("n9", "n1", ("n0",)),
    ],
)
def test_a_node_that_comes_with_other_endpoints_of_the_job_joins_it(name, endpoints, others_lost):
    world = without(*({name, *others_lost} - {"n9"}), nodes=4)
    start(world, name, endpoints)
    assert clusters(world, name, "n2") == {"n0.1"}


def test_a_node_that_remembers_an_earlier_run_joins_a_first_node_that_spells_itself_otherwise():
    world = without(nodes=3)
    for node in world.nodes.values():
        node.end(has_power=True)
    start(world, "n0", "n0.example")
    start(world, "n1", "n0")
    assert clusters(world, "n0", "n1") == {"n0.2"}


def first_node_rejoins_a_leader_with_other_endpoints(**sabotage):
    world = without(nodes=2, **sabotage)
    start(world, "n9", "n1")
    world.settle()
    stop(world, "n0")
    stop(world, "n1")
    rejoined = world.nodes["n0"]
    rejoined.remembered = ()
    rejoined.start()
    world.run_for(3.0)
    return rejoined.cluster.phase


def test_a_job_keeps_its_endpoints_when_all_nodes_that_were_given_them_are_gone():
    story = first_node_rejoins_a_leader_with_other_endpoints
    assert story() is JobPhase.TRAINS
    assert story(cluster_type=sabotaged.KnowsOnlyItsOwnEndpoints) is JobPhase.NEW
