"""A job continues without the node of its lighthouse, and never has two leaders or two models."""

import pytest

from everstep.core.failover.cluster_inputs import ClusterConfig, ForceLead
from everstep.core.failover.messages import ClusterMessage, JobPhase, Peer, TakeLead, View
from everstep.core.failover.raft_cluster import RaftCluster
from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.messages import JournalRecord
from tests.simulator.checkers import Violation
from tests.simulator.failovers import FailoverWorld
from tests.simulator.raft_clusters import ClusterWorld
from tests.simulator.sabotage import sabotaged_clusters as sabotaged

CONTINUES_WITHIN_S = 5.0
SIZES = (3, pytest.param(5, marks=pytest.mark.soak))


# ---- whole jobs


def lose_leader(world):
    leader = world.leader
    world.lose_power(leader)
    world.until_step_of(world.others(), CONTINUES_WITHIN_S)
    return leader


def leader_dies_at(point):
    def story(world):
        world.kill_worker("g1")
        assert world.at_point(point, lambda: world.lose_power("g0"))
        world.until_step_of(world.others("g1"), CONTINUES_WITHIN_S)

    return story


def leader_dies_twice_in_a_row(world):
    first = lose_leader(world)
    if world.groups == 3:
        world.power_on(first)
        world.run_for(1.0)
    assert lose_leader(world) != first


def all_but_two_die_in_turn(world):
    while len(world.others()) > 2:
        lose_leader(world)
        world.run_for(6.0)


def all_but_one_get_a_notice_of_a_second(world):
    *noticed, last = world.others()
    for name in noticed:
        world.give_notice(name, 1.0)
    world.run_for(1.1)
    world.until_step_of([last], CONTINUES_WITHIN_S)


def only_one_side_commits(world, minority):
    majority = world.others(*minority)
    world.cut_off(*minority)
    world.until_step_of(majority, CONTINUES_WITHIN_S)
    stands_at = world.steps_of(minority)
    world.run_for(8.0)
    if world.steps_of(minority) != stands_at:
        raise Violation("both sides commit")


def leader_is_cut_off(world):
    only_one_side_commits(world, ["g0"])


def leader_comes_back_and_still_believes(world):
    world.cut_off("g0")
    world.run_for(3.6)
    assert [node.leads for node in world.fleet.living()].count(True) == 2
    world.repair()


def network_splits_in_halves(world):
    only_one_side_commits(world, ["g0", "g1"][: world.groups // 2])


def leaders_agent_is_paused(world):
    """Its successor is elected for nothing. That costs no group its place."""
    before = world.processes["g0"].replica.quorum.members
    world.fleet.nodes["g0"].stopped_until = world.now + 2.5
    world.run_for(15.0)
    assert world.leader != "g0"
    assert {process.replica.quorum.members for process in world.living()} == {before}


def worker_holds_the_gil_meanwhile(world):
    """Its agent is back at once, so it keeps its place though it connects late."""
    held = world.processes["g1"]
    held.hold(7.0)
    world.lose_power("g0")
    world.until_step_of(world.others(), 10.0)
    assert held.is_alive
    assert held.replica.evictions == 0


def most_die_and_all_rejoin(world):
    lost = world.others()[:-1]
    for name in lost:
        world.lose_power(name)
    world.run_for(5.0)
    assert world.fleet.leader() is None
    history = world.living()[0].replica.lineage.history
    for name in lost:
        world.power_on(name)
    world.until_step_of(world.others(), 20.0)
    assert {process.replica.lineage.history for process in world.living()} == {history}


def most_die_and_the_operator_forces_the_lead(world):
    *lost, last = world.others()
    for name in lost:
        world.lose_power(name)
    world.run_for(1.0)
    stands_at = world.steps_of([last])
    world.run_for(20.0)
    assert world.steps_of([last]) == stands_at
    world.fleet.nodes[last].feed(ForceLead())
    world.until_step_of([last], CONTINUES_WITHIN_S)


STORIES = {
    "leader dies alone": lose_leader,
    "in a round, before the answers": leader_dies_at("lighthouse:sent:Notice"),
    "in a round, with the Grant on record": leader_dies_at("lighthouse:Persisted"),
    "in a round, between two Grants": leader_dies_at("lighthouse:sent:Grant"),
    "in a join, after the Proposal": leader_dies_at("lighthouse:sent:Proposal"),
    "in a join, before the Switch": leader_dies_at("lighthouse:Adopted"),
    "in a join, while the state travels": leader_dies_at("Recover"),
    **{
        story.__name__.replace("_", " "): story
        for story in (
            leader_dies_twice_in_a_row,
            all_but_two_die_in_turn,
            all_but_one_get_a_notice_of_a_second,
            leader_is_cut_off,
            leader_comes_back_and_still_believes,
            network_splits_in_halves,
            leaders_agent_is_paused,
            worker_holds_the_gil_meanwhile,
            most_die_and_all_rejoin,
            most_die_and_the_operator_forces_the_lead,
        )
    },
}


def has_had_two_states(world):
    return any(log.event == "two states" for log in world.lighthouse.logs)


def check(world):
    outcome = world.run()
    assert outcome.result == "ok", outcome
    assert world.operator.did == []
    assert not world.checkers.may_fork or world._story is most_die_and_all_rejoin


@pytest.mark.parametrize("groups", SIZES)
@pytest.mark.parametrize("name", STORIES)
def test_the_job_continues_with_one_model(name, groups):
    check(FailoverWorld(1, groups=groups, story=STORIES[name]))


@pytest.mark.soak
@pytest.mark.parametrize("name", STORIES)
def test_the_job_continues_with_one_model_whatever_the_seed(name):
    for seed in range(2, 42):
        check(FailoverWorld(seed, groups=3 + seed % 2 * 2, story=STORIES[name]))


def the_only_voter_restarts_and_evicted_groups_connect_first(world):
    """The group with the newest state has joined after the evicted ones' last quorum."""
    newest = world.fleet.leader().cluster.voters[1].address[:2]
    world.kill_worker(newest, back_after_s=3.0)
    world.run_for(1.0)
    world.cut_off("g0", newest)
    world.run_for(10.0)
    assert len(world.fleet.leader().cluster.voters) == 1
    world.lose_power("g0")
    world.repair()
    world.power_on("g0")
    world.processes[newest].hold(8.0)
    world.run_for(15.0)


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 40), marks=pytest.mark.soak)])
def test_a_lead_that_is_forced_without_a_record_continues_from_the_newest_state(seeds):
    story = the_only_voter_restarts_and_evicted_groups_connect_first
    for seed in seeds:
        world = FailoverWorld(seed, groups=4, story=story)
        outcome = world.run()
        assert outcome.is_ok, outcome
        assert not has_had_two_states(world), outcome


def test_a_lighthouse_that_takes_over_at_once_without_a_record_is_caught():
    story = the_only_voter_restarts_and_evicted_groups_connect_first
    world = FailoverWorld(0, groups=4, story=story, lighthouse_type=sabotaged.TakesOverAtOnce)
    world.run()
    assert has_had_two_states(world)


def test_of_two_equal_halves_one_continues():
    def story(world):
        voters = [voter.address[:2] for voter in world.fleet.leader().cluster.voters]
        only_one_side_commits(world, ["g0", *world.others(*voters)])

    check(FailoverWorld(1, groups=4, story=story))


def test_clocks_of_different_speeds_cost_only_time():
    def story(world):
        world.cut_off("g0")
        world.until_step_of(world.others("g0"), 15.0)

    for seed in range(2):
        check(FailoverWorld(seed, groups=3, story=story, skew=3.0))


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 1500), marks=pytest.mark.soak)])
def test_drawn_failures_of_nodes_and_networks_lose_nothing(seeds):
    for seed in seeds:
        world = FailoverWorld(seed, groups=3 + seed % 3, skew=2.0 if seed % 4 else 1.0)
        outcome = world.run()
        assert outcome.is_ok, outcome
        # A group that was evicted while it was cut off may outlive every member (rule G21).
        has_lost_history = any(log.event == "history lost" for log in world.lighthouse.logs)
        may_have_two_states = has_lost_history or "force-lead" in world.operator.did
        assert may_have_two_states or not has_had_two_states(world), outcome


@pytest.mark.parametrize(
    ("story", "sabotage", "finding"),
    [
        (leader_is_cut_off, {"life_type": sabotaged.SendsBeforeTheCommit}, "I1"),
        (leader_is_cut_off, {"raft_type": sabotaged.CommitsAlone}, "C2"),
        (leader_is_cut_off, {"cluster_type": sabotaged.DropsSilentVotersAtOnce}, "C2"),
        (lose_leader, {"life_type": sabotaged.BeginsWithItsOwnLastRecord}, "I7"),
        (lose_leader, {"lighthouse_type": LighthouseMachine}, "I7"),
    ],
)
def test_a_sabotaged_failover_is_caught(story, sabotage, finding):
    outcome = FailoverWorld(1, groups=3, story=story, **sabotage).run()
    assert outcome.result.startswith(f"VIOLATION Violation: {finding}"), outcome


# ---- clusters alone


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 5000), marks=pytest.mark.soak)])
def test_a_cluster_has_one_leader_and_keeps_what_it_has_committed(seeds):
    for seed in seeds:
        assert ClusterWorld(seed).run() in ("ok", "forced"), seed


@pytest.mark.parametrize(
    ("sabotage", "seed", "finding"),
    [
        ({"raft_type": sabotaged.VotesForAnOlderLog}, 3, "C2"),
        ({"raft_type": sabotaged.CountsHalfAsMajority}, 16, "C2"),
        ({"raft_type": sabotaged.IgnoresTerms}, 2, "C2"),
        ({"fleet_type": sabotaged.KeepsIdsOverRestarts}, 6, "C2"),
    ],
)
def test_a_sabotaged_cluster_is_caught(sabotage, seed, finding):
    assert finding in ClusterWorld(seed, **sabotage).run()


def settled(nodes, **others):
    world = ClusterWorld(0, nodes=nodes, **({"endpoints": 1, "skew": 1.0} | others))
    return world, world.settle()


def test_a_job_still_trains_after_a_lead_forced_by_a_voter_that_never_got_an_entry():
    assert ClusterWorld(2723).run() == "forced"


def test_a_voter_that_forces_the_lead_drops_its_record_if_it_has_heard_of_a_newer_one():
    world, leader = settled(5)
    witness, behind, *others = (node for node in world.fleet.living() if node is not leader)
    world.writes = False
    world.fleet.cut_off(behind.name)
    leader.write(JournalRecord("sim", "lighthouse", 1000, 0, history="h"))
    world.run_for(0.1)
    for node in (leader, *others):
        node.end(has_power=False)
    world.fleet.cuts.clear()
    world.run_for(5.0)
    assert behind.cluster.raft.entry.record != witness.cluster.raft.entry.record
    behind.feed(ForceLead())
    entry = behind.cluster.raft.entry
    assert behind.leads
    assert (entry.record, entry.is_record_lost) == (None, True)


@pytest.mark.parametrize(("nodes", "voters"), [(2, 1), (3, 3), (4, 3), (5, 5), (9, 5)])
def test_an_odd_number_of_nodes_vote_and_five_at_most(nodes, voters):
    _, leader = settled(nodes)
    assert len(leader.cluster.voters) == voters


def two_voters_stand_in_one_term(**sabotage):
    world, leader = settled(3, **sabotage)
    world.writes = False
    world.run_for(1.0)
    world.fleet.cut(["n1"], ["n2"])
    cluster = leader.cluster
    for name in ("n1", "n2"):
        world.nodes[name].feed(ClusterMessage(cluster.me, cluster.id, "", TakeLead(1)))
    world.run_for(1.0)


def test_of_two_candidates_in_one_term_only_one_wins():
    two_voters_stand_in_one_term()
    with pytest.raises(Violation, match="C1"):
        two_voters_stand_in_one_term(raft_type=sabotaged.VotesTwice)


def leads_on_after_a_voter_was_cut_off(**sabotage):
    world, leader = settled(3, **sabotage)
    world.writes = False
    term = leader.cluster.raft.term
    world.fleet.cut_off("n2")
    world.run_for(4.0)
    world.fleet.cuts.clear()
    return world.settle().cluster.raft.term == term


def test_a_voter_that_was_cut_off_does_not_unseat_the_leader():
    assert leads_on_after_a_voter_was_cut_off()
    assert not leads_on_after_a_voter_was_cut_off(raft_type=sabotaged.StandsWithoutTrial)


def test_a_pause_of_all_machines_begins_no_election():
    world, leader = settled(3)
    for node in world.nodes.values():
        node.stopped_until = world.clock.now + 20.0
    world.run_for(25.0)
    assert (world.settle(), leader.cluster.raft.term) == (leader, 1)


@pytest.mark.parametrize("nodes", [2, 3, 5])
def test_nodes_that_leave_one_after_the_other_never_cost_the_majority(nodes):
    world, _ = settled(nodes)
    for _ in range(nodes - 1):
        leaver = world.fleet.leader()
        leaver.leave()
        assert world.run_until(lambda leaver=leaver: leaver.cluster is None, 2.0)
        assert world.fleet.leader() is not None
        world.settle()


def rejoin_of_the_first_node(*, remembers, **sabotage):
    world, first = settled(3, **sabotage)
    cluster = first.cluster.id
    first.end(has_power=False)
    world.settle()
    if not remembers:
        first.remembered = ()
    first.start()
    assert world.settle().cluster.id == cluster
    return {name for name, _ in world.fleet.leaders} - {cluster}


def test_the_first_node_asks_the_nodes_that_it_remembers_and_bootstraps_no_cluster():
    assert rejoin_of_the_first_node(remembers=True) == set()


def test_a_first_node_without_memory_is_invited_and_abandons_its_own_cluster():
    assert rejoin_of_the_first_node(remembers=False) == {"n0.2"}
    with pytest.raises(Violation, match="C4"):
        rejoin_of_the_first_node(remembers=False, cluster_type=sabotaged.NeverGivesWay)


def test_a_first_node_that_reaches_none_of_the_nodes_that_it_remembers_bootstraps_no_cluster():
    world, first = settled(3)
    first.end(has_power=False)
    world.fleet.cut_off("n0")
    first.start()
    world.run_for(20.0)
    assert first.cluster.id == ""


def test_the_same_command_begins_anew_though_one_remembered_node_stays_off():
    world, _ = settled(3)
    for node in world.nodes.values():
        node.end(has_power=node.name != "n2")
    world.nodes["n0"].start()
    assert world.run_until(lambda: world.nodes["n0"].leads, 3.0)
    assert world.nodes["n0"].cluster.phase is JobPhase.NEW


@pytest.mark.parametrize(("finished_with", "joins"), [("", "old"), ("old", "")])
def test_a_node_that_has_finished_does_not_join_the_agents_that_are_still_ending(
    finished_with, joins
):
    me, leader = Peer("me", "n1:1"), Peer("leader", "n0:1")
    cluster = RaftCluster(
        ClusterConfig(me=me, endpoints=("n0:1",), finished_with=finished_with), 0.0
    )
    view = View(asked_at="n0:1", is_answer=True, term=1, leader=leader, phase=JobPhase.ENDED)
    cluster.receive(ClusterMessage(leader, "old", "", view), 0.1)
    assert cluster.id == joins


def test_a_node_without_memory_is_invited_while_the_first_one_is_gone():
    world, first = settled(7)
    lost = world.nodes["n6"]
    for node in (first, lost):
        node.end(has_power=False)
        world.settle()
        world.run_for(6.0)
    lost.remembered = ()
    lost.start()
    world.settle()


def test_a_former_voter_finds_another_that_has_forced_the_lead():
    """In this schedule the only voter dies, and the other two nodes know of no other."""
    outcome = FailoverWorld(363, groups=3, skew=2.0).run()
    assert outcome.is_ok, outcome


def test_a_node_that_forces_the_lead_invites_former_voters_that_do_not_know_it():
    """In this schedule the only voter dies, and the operator picks a node that has never voted."""
    outcome = FailoverWorld(273, groups=4, has_relays=False, skew=2.0).run()
    assert outcome.is_ok, outcome


def test_with_several_endpoints_a_job_begins_without_the_first():
    world = ClusterWorld(0, nodes=4, endpoints=3, skew=1.0)
    world.fleet.cut_off("n0")
    world.run_for(0.5)
    world.nodes["n0"].end(has_power=False)
    world.run_for(15.0)
    assert world.fleet.leader().name == "n1"
    assert len(world.fleet.leader().cluster.voters) == 3
