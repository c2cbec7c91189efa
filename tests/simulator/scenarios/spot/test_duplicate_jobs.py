"""Two jobs of one name and endpoint that meet become one, or both halt until one is kept."""

import dataclasses

import msgspec
import pytest

from everstep.core.failover.cluster_inputs import ClusterConfig, Resign
from everstep.core.failover.duplicate_jobs import DuplicateJobs, merely_repeats
from everstep.core.failover.messages import ClusterMessage, Course, JobPhase, Peer, View
from everstep.core.failover.raft_cluster import RaftCluster
from everstep.core.lighthouse.lighthouse import KeepState, StartNewHistory
from everstep.core.messages import JournalRecord
from tests.simulator.checkers import Violation
from tests.simulator.failovers import FailoverWorld
from tests.simulator.raft_clusters import CALM, WEATHERS, ClusterWorld
from tests.simulator.sabotage import sabotaged_clusters as sabotaged

OLD = ["g1", "g2"]


# ---- whole jobs


def begin_a_second_job(world, new, seconds):
    """Let the nodes `new` train apart for this long. Return the old history and the new one."""
    world.checkers.may_fork = True
    world.lose_power("g0")
    world.until_step_of(OLD, 5.0)
    world.fleet.cut(OLD, new)
    world.fleet.nodes["g0"].remembered = ()
    world.power_on("g0")
    for name in new[1:]:
        world.start_process(name)
    world.until_step_of(new, 10.0)
    world.run_for(seconds)
    world.repair()
    return [world.processes[name].replica.lineage.history for name in ("g1", "g0")]


def all_continue_with(world, history):
    world.run_for(5.0)
    world.until_step_of(world.others(), 20.0)
    if {process.replica.lineage.history for process in world.living()} != {history}:
        raise Violation("two jobs train on")


def the_later_job_repeats_steps_and_yields(world):
    old, _ = begin_a_second_job(world, ["g0", "g3", "g4"], 0.0)
    all_continue_with(world, old)


def both_halt(world):
    """The later job has more groups, and so has soon trained on more samples."""
    histories = begin_a_second_job(world, ["g0", "g3", "g4", "g5", "g6"], 5.0)
    world.run_for(7.0)
    steps = world.steps_of(world.others())
    world.run_for(20.0)
    if world.steps_of(world.others()) != steps:
        raise Violation("two jobs train on")
    for name in ("g0", "g1"):
        status = world.lighthouse.life_of(name).machine.status(world.now)
        assert status["waits"].count("`everstep keep g") == 2
    return histories


def the_operator_keeps_the_earlier_job(world):
    old, _ = both_halt(world)
    world.lighthouse.life_of("g1").ask(KeepState("g1"))
    all_continue_with(world, old)


def the_operator_keeps_the_later_job(world):
    _, new = both_halt(world)
    world.lighthouse.life_of("g0").ask(KeepState("g3"))
    all_continue_with(world, new)


def the_operator_switches_one_job_off(world):
    old, _ = both_halt(world)
    for name in world.others(*OLD):
        world.lose_power(name)
    all_continue_with(world, old)


def nobody_yields(world):
    world.run_for(8.0)
    assert not any(node.cluster.times_yielded for node in world.fleet.living())
    assert world.lighthouse.life_of("g1").machine.status(world.now)["has_twin"]


def a_halted_job_loses_groups(world):
    _, new = both_halt(world)
    world.lose_power("g6")
    world.lose_power("g5")
    nobody_yields(world)
    world.lighthouse.life_of("g0").ask(KeepState("g3"))
    all_continue_with(world, new)


def meet_after(world, new, change):
    """The later job is far behind, and `change` happens to it before the two meet."""
    world.run_for(10.0)
    begin_a_second_job(world, new, 0.0)
    world.fleet.cut(OLD, new)
    change()
    world.repair()
    nobody_yields(world)
    world.lighthouse.life_of("g1").ask(KeepState("g1"))
    all_continue_with(world, world.processes["g1"].replica.lineage.history)


def the_later_job_has_shrunk_and_moved_its_lighthouse(world):
    def shrink():
        world.run_for(12.0)
        for name in ("g4", "g5", "g6"):
            world.kill_worker(name, back_after_s=60.0)
        world.run_for(1.0)
        world.fleet.nodes["g0"].feed(Resign())
        world.run_for(2.0)
        assert not world.fleet.nodes["g0"].leads

    meet_after(world, ["g0", "g3", "g4", "g5", "g6"], shrink)


def the_later_job_was_rolled_back(world):
    def roll_back():
        world.kill_worker("g0")
        world.lighthouse.life_of("g0").ask(StartNewHistory())
        world.run_for(3.0)

    meet_after(world, ["g0"], roll_back)


def the_later_job_began_from_the_checkpoint_of_a_rollback(world):
    def tell_for_a_while():
        replica = world.processes["g0"].replica
        usual = replica.heartbeat
        replica.heartbeat = lambda now: msgspec.structs.replace(usual(now), is_rolled_back=True)
        world.run_for(2.0)
        replica.heartbeat = usual
        world.run_for(2.0)

    meet_after(world, ["g0"], tell_for_a_while)


def the_later_job_has_other_arguments(world):
    def say_hello_again():
        process = world.processes["g0"]
        process.replica.config = dataclasses.replace(process.replica.config, command="other")
        process.link_lost("cut")
        world.run_for(2.0)

    meet_after(world, ["g0"], say_hello_again)


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 12), marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    "story",
    [
        the_later_job_repeats_steps_and_yields,
        the_operator_keeps_the_earlier_job,
        the_operator_keeps_the_later_job,
        the_operator_switches_one_job_off,
        a_halted_job_loses_groups,
        the_later_job_has_shrunk_and_moved_its_lighthouse,
        the_later_job_was_rolled_back,
        the_later_job_began_from_the_checkpoint_of_a_rollback,
        the_later_job_has_other_arguments,
    ],
)
def test_two_jobs_that_meet_end_as_one(story, seeds):
    for seed in seeds:
        outcome = FailoverWorld(seed, groups=3, story=story).run()
        assert outcome.result == "ok", outcome


@pytest.mark.parametrize(
    ("story", "sabotage"),
    [
        (the_later_job_repeats_steps_and_yields, {"cluster_type": sabotaged.IgnoresDuplicates}),
        (both_halt, {"lighthouse_type": sabotaged.NeverHalts}),
    ],
)
def test_two_jobs_that_both_train_on_are_caught(story, sabotage):
    assert "two jobs train on" in FailoverWorld(0, groups=3, story=story, **sabotage).run().result


# ---- clusters alone


def course(**others):
    usual = {"command": "train.py", "start_step": 0, "step": 100, "groups": 3, "group": "0"}
    usual["most_groups"] = others.get("groups", 3)
    return Course(**(usual | others))


@pytest.mark.parametrize(
    ("later", "yields"),
    [
        (course(step=10), True),
        (course(start_step=80), True),
        (course(step=101, groups=1), False),
        (course(step=10, command="other.py"), False),
        (course(step=10, most_groups=0), False),
        (course(step=10, groups=2, most_groups=64), False),
        (course(start_step=80, step=90, groups=64), False),
    ],
)
def test_a_later_job_yields_only_if_it_has_done_nothing_more(later, yields):
    assert merely_repeats(later, course()) is yields


@pytest.mark.parametrize(
    ("later", "earlier_step", "yields"),
    [
        (course(step=900), 1001, False),
        (course(start_step=500, step=510), 2000, False),
        (course(step=10), 2000, True),
        (course(start_step=1000, step=1010), 2000, True),
    ],
)
def test_a_resumed_job_gets_no_credit_for_the_steps_before_its_start(later, earlier_step, yields):
    assert merely_repeats(later, course(start_step=1000, step=earlier_step)) is yields


def two_clusters(seed=0, **sabotage):
    """Return a world, and the nodes of two jobs in it that are cut off from each other."""
    world = ClusterWorld(seed, nodes=4, endpoints=1, skew=1.0, **sabotage)
    world.run_for(1.0)
    first = world.settle()
    first.end(has_power=False)
    world.settle()
    old = world.fleet.living()
    new = [first, world.fleet.add("n4"), world.fleet.add("n5")]
    world.fleet.cut_off("n0", "n4", "n5")
    first.remembered = ()
    for node in new:
        node.start()
    world.run_for(2.0)
    first.write(JournalRecord("sim", "another", 1, 0, history="another"))
    world.run_for(1.0)
    return world, old, new


def tell(nodes, told):
    """Whichever of these nodes leads their present cluster has this course."""
    for node in nodes:

        def note(node=node, cluster=node.cluster.id):
            if node.leads and node.cluster.id == cluster:
                node.cluster.duplicates.course = told

        node.on_change = note


def yields_of(nodes):
    return [node.cluster.times_yielded for node in nodes]


def are_halted(nodes):
    return all(node.cluster.duplicates.undecided(node.now) for node in nodes if node.leads)


def a_decision_goes_stale(cut_after, old_course, **sabotage):
    """The link breaks as soon as the job `cut_after` has written a decision against the new job."""
    world, old, new = two_clusters(**sabotage)
    tell(old, course())
    tell(new, course(step=10))
    world.fleet.cuts.clear()
    writers = old if cut_after == "old" else new
    assert world.run_until(lambda: any(node.cluster.raft.entry.decisions for node in writers), 3.0)
    world.fleet.cut_off(*(node.name for node in new))
    tell(old, old_course)
    tell(new, course(step=5000))
    world.run_for(20.0)
    world.fleet.cuts.clear()
    world.run_for(6.0)
    return world, old, new


@pytest.mark.parametrize("cut_after", ["old", "new"])
@pytest.mark.parametrize("keeps_old", [True, False])
def test_after_a_stale_decision_both_halt_and_either_can_be_kept(cut_after, keeps_old):
    world, old, new = a_decision_goes_stale(cut_after, course())
    assert not any(yields_of(old + new))
    assert are_halted(old + new)
    kept, other = (old, new) if keeps_old else (new, old)
    tell(kept, course(is_kept=True))
    world.settle()
    assert yields_of(kept + other) == [0, 0, 0, 1, 1, 1]


@pytest.mark.parametrize("cut_after", ["old", "new"])
def test_no_job_yields_to_one_that_has_lost_its_state(cut_after):
    _, old, new = a_decision_goes_stale(cut_after, None)
    assert not any(yields_of(old + new))


def test_a_decision_that_never_lapses_is_caught():
    _, _, new = a_decision_goes_stale("new", course(), cluster_type=sabotaged.NeverWithdraws)
    assert any(yields_of(new))


def test_jobs_that_have_halted_wait_for_the_operator_even_under_new_leaders():
    world, old, new = two_clusters()
    tell(old, course())
    tell(new, course(step=101))
    world.fleet.cuts.clear()
    world.run_for(6.0)
    assert are_halted(old + new)
    world.run_for(1.0)
    for node in old + new:
        if node.leads:
            node.stopped_until = node.now + 4.0
    tell(old, course(step=200))
    world.run_for(12.0)
    assert not any(yields_of(old + new))
    assert are_halted(old + new)


@pytest.mark.parametrize("has_old_release", [True, False])
def test_a_job_that_trains_on_after_it_has_yielded_is_warned_of(has_old_release):
    world, old, (first, *others) = two_clusters()
    tell(old, course())
    tell([first], course(step=10))
    for node in others if has_old_release else ():
        # Release 0.3.0 knows no decisions, and tells no course.
        node.cluster.duplicates.learn = lambda *_: None
    world.fleet.cuts.clear()
    world.run_for(12.0)
    assert first.cluster.times_yielded
    (leader,) = [node for node in old if node.leads]
    assert bool(leader.cluster.duplicates.address_to_warn_of(leader.now)) is has_old_release


def both_are_kept(seed, **sabotage):
    world, old, new = two_clusters(seed, **sabotage)
    tell(old + new, course(is_kept=True))
    world.fleet.weather = WEATHERS[seed % len(WEATHERS)]
    for _ in range(3):
        world.fleet.cuts.clear()
        world.run_for(world.rng.uniform(0.0, 2.0))
        world.fleet.cut_off(world.rng.choice(old + new).name)
        world.run_for(world.rng.uniform(0.0, 3.0))
    world.fleet.cuts.clear()
    world.fleet.weather = CALM
    world.settle()
    assert [node.cluster.times_yielded for node in old + new] == [0, 0, 0, 1, 1, 1]


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 120), marks=pytest.mark.soak)])
def test_if_both_jobs_are_kept_at_once_just_one_yields_and_all_its_nodes_follow(seeds):
    for seed in seeds:
        both_are_kept(seed)


def test_of_two_jobs_that_each_hear_that_the_other_is_kept_only_one_accepts():
    duplicates = DuplicateJobs()
    duplicates.course = course()
    view = View(asked_at="", course=course(is_kept=True))
    assert duplicates.decide("a", "b", view, 1.0, ()).is_accepted
    assert duplicates.decide("b", "a", view, 1.0, ()) is None


def test_duplicate_jobs_that_both_decide_are_caught():
    with pytest.raises(Violation, match="C6"):
        both_are_kept(0, cluster_type=sabotaged.BothDuplicatesDecide)


def a_leader_is_cut_off_from_its_voters(**sabotage):
    """It hears that the other job is kept, and its successor that its own is."""
    world, old, new = two_clusters(**sabotage)
    (leader,) = [node for node in old if node.leads]
    voters = [node for node in old if node is not leader]
    tell([leader], course())
    tell(new + voters, course(is_kept=True))
    world.fleet.cuts.clear()
    world.fleet.cut_off(*(node.name for node in voters))
    world.run_for(4.0)
    world.fleet.cuts.clear()
    world.settle()
    return [node.cluster.times_yielded for node in old]


def test_a_decision_counts_only_when_it_is_committed():
    assert a_leader_is_cut_off_from_its_voters() == [0, 0, 0]
    assert any(
        a_leader_is_cut_off_from_its_voters(cluster_type=sabotaged.TellsUncommittedDecisions)
    )


def the_first_node_restarts_beside_a_dead_job(**sabotage):
    world, (left_over, *dead), (first, *others) = two_clusters(**sabotage)
    for node in (first, *dead):
        node.end(has_power=False)
    world.run_for(8.0)
    world.fleet.cuts.clear()
    world.fleet.cut_off("n0", left_over.name)
    first.start()
    assert world.run_until(lambda: first.cluster.id == left_over.cluster.id, 1.0)
    world.fleet.cuts.clear()
    world.run_for(1.0)
    # Nothing proves that the other state is not wanted, so its node keeps it.
    assert left_over.cluster.id == "n0.1"
    return first.cluster.id == others[0].cluster.id


def test_a_starting_node_prefers_a_job_that_has_a_leader_and_trains():
    story = the_first_node_restarts_beside_a_dead_job
    assert story()
    assert not story(cluster_type=sabotaged.StaysWithItsFirstContact)


def test_a_starting_node_prefers_a_job_that_trains_to_an_ended_one_that_answers_first():
    endpoints = ("n0:1", "n1:1")
    cluster = RaftCluster(ClusterConfig(me=Peer("me", "n2:1"), endpoints=endpoints), 0.0)
    for address, phase in zip(endpoints, (JobPhase.ENDED, JobPhase.TRAINS), strict=True):
        leader = Peer(phase.value, address)
        view = View(asked_at=address, is_answer=True, term=1, leader=leader, phase=phase)
        cluster.receive(ClusterMessage(leader, phase.value, "", view), 0.1)
    assert cluster.id == "trains"
