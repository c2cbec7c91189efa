"""A script lets groups in only at the top of an epoch (T11), and has a timeout of its own (G11)."""

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import DrainGroup
from everstep.core.member.proposals import JOINER_WAIT_STEPS_MAX
from everstep.core.member.replica import Replica
from everstep.core.messages import Activity
from tests.simulator.checkers import Violation
from tests.simulator.scenarios.loops.broken_machines import AdmitsAtAnyStep
from tests.simulator.scenarios.loops.epoch_job import HOUR_IN_STEPS, STEP_S, TIMEOUT_S, Job, Patient
from tests.simulator.world import World
from tests.support.variants import with_quick


class HoldsOnlyForAWhile(Patient):
    """T11 dropped: an epoch counts as a long iteration."""

    def cast_vote(self, ballot):
        is_top = not ballot.holds_joiners
        ballot = msgspec.structs.replace(ballot, holds_joiners=False, ends_iteration=is_top)
        return super().cast_vote(ballot)


class HidesThatItHolds(Patient):
    """The lighthouse proposes leavers and joiners together, as one of release 0.3 does."""

    def heartbeat(self, now):
        return msgspec.structs.replace(super().heartbeat(now), may_hold_joiners=False)


def random_schedule(seed):
    world = World(
        seed, groups=3, steps=12, optimizers=5, ranks=1 + seed % 2, allows_catch_up=seed % 4 >= 2
    )
    world.script.has_epochs = True
    world.script.stops_at_top = seed % 3 == 0
    return world.run()


@pytest.mark.parametrize("seed", with_quick(range(24), *range(12)))
def test_through_any_failures_groups_get_the_state_at_a_top_and_nowhere_else(seed):
    outcome = random_schedule(seed)
    assert outcome.is_ok, str(outcome)


def test_a_joiner_is_held_for_an_hour_and_enters_at_the_top():
    job = Job()
    job.replace_g2()
    assert job.step_of_entry() == HOUR_IN_STEPS > 10 + JOINER_WAIT_STEPS_MAX


def test_with_the_limit_of_iterations_it_would_enter_within_the_epoch():
    job = Job(HoldsOnlyForAWhile)
    job.replace_g2()
    with pytest.raises(Violation, match="T11"):
        job.step_of_entry()


def test_a_loop_machine_that_admits_at_any_step_is_caught():
    job = Job(loop=AdmitsAtAnyStep)
    job.replace_g2()
    with pytest.raises(Violation, match="T11"):
        job.step_of_entry()


def is_drain_prompt(job):
    job.replace_g2()
    job.world.lighthouse.ask(DrainGroup("g1"))
    return job.reaches(lambda: job["g1"].departure.has_left, 2 * STEP_S)


def test_a_drain_does_not_wait_with_a_held_joiner():
    job = Job(epoch=20)
    assert is_drain_prompt(job)
    assert job.step_of_entry() == 20


def test_in_one_proposal_with_the_joiner_it_would():
    assert not is_drain_prompt(Job(HidesThatItHolds))


def test_the_last_members_that_an_operator_drains_hand_over_at_the_top():
    job = Job(epoch=40)
    job.replace_g2()
    for group in ("g0", "g1"):
        job.world.lighthouse.ask(DrainGroup(group))
    assert job.step_of_entry() == 40
    assert job.reaches(lambda: job["g0"].departure.has_left and job["g1"].departure.has_left)


def test_a_stop_ends_the_job_within_a_step_and_lets_no_held_joiner_in():
    job = Job()
    job.replace_g2()
    for group in job.world.lighthouse.machine.members():
        job.world.lighthouse.ask(DrainGroup(group, is_stop=True))
    members = (job["g0"], job["g1"])
    assert job.reaches(lambda: all(it.departure.has_left for it in members), 2 * STEP_S)
    assert job["g2"].lineage is None
    assert job["g0"].lineage == job["g1"].lineage


class StopsAnywhere(Patient):
    """T12 dropped."""

    def cast_vote(self, ballot):
        return super().cast_vote(msgspec.structs.replace(ballot, holds_end=False))


def step_of_stop(job):
    job.world.script.stops_at_top = True
    for group in job.world.lighthouse.machine.members():
        job.world.lighthouse.ask(DrainGroup(group, is_stop=True))
    members = [job[group] for group in ("g0", "g1", "g2")]
    assert job.reaches(lambda: all(it.departure.has_left for it in members))
    return min(it.step for it in members)


def test_a_stop_waits_for_the_top_if_the_script_asks_for_that():
    assert step_of_stop(Job(epoch=4)) == 12
    assert step_of_stop(Job(StopsAnywhere, epoch=4)) == 11


def test_a_drain_of_one_group_does_not():
    job = Job()
    job.world.script.stops_at_top = True
    job.world.lighthouse.ask(DrainGroup("g1"))
    assert job.reaches(lambda: job["g1"].departure.has_left, 2 * STEP_S)


def test_too_few_members_commit_nothing_up_to_the_top_and_continue_with_the_joiner():
    job = Job(min_replicas=3)
    job.replace_g2()
    assert job.step_of_entry() == 10
    assert job.reaches(lambda: job["g2"].step == 12)


@pytest.mark.parametrize(
    ("replica", "config", "slow_for_s", "is_evicted"),
    [
        (Patient, {}, TIMEOUT_S - 30, False),
        (Patient, {}, TIMEOUT_S + 30, True),
        (Patient, {"stuck_timeout_s": 100.0}, 200.0, True),
        (Replica, {}, TIMEOUT_S - 30, True),
    ],
)
def test_a_member_has_its_scripts_timeout_unless_the_operator_gives_one(
    replica, config, slow_for_s, is_evicted
):
    assert Job(replica, **config).is_evicted("g0", slow_for_s=slow_for_s) == is_evicted


@pytest.mark.parametrize("allows_catch_up", [False, True])
@pytest.mark.parametrize(("replica", "is_evicted"), [(Patient, False), (Replica, True)])
def test_a_slow_newcomer_with_a_timeout_is_not_evicted(replica, is_evicted, allows_catch_up):
    job = Job(replica, epoch=20, allows_catch_up=allows_catch_up)
    job.replace_g2()
    assert job.is_evicted("g2", slow_for_s=250.0) == is_evicted


@pytest.mark.parametrize(("replica", "is_evicted"), [(Patient, False), (Replica, True)])
def test_nor_is_it_evicted_for_a_leaver(replica, is_evicted):
    job = Job(replica, epoch=20)
    job.replace_g2()
    job.world.processes["g2"].extra_s = 100.0
    assert job.reaches(lambda: job["g2"].stopwatch.doing[0] is Activity.COMPUTING)
    job.world.lighthouse.ask(DrainGroup("g0"))
    assert job.is_evicted("g2", slow_for_s=0.0) == is_evicted
