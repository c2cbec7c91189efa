"""A group that cannot enter in mid-epoch is admitted only at the start of an epoch (T4f)."""

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import DrainGroup
from everstep.core.member.replica import Replica
from everstep.core.member.replica_events import LinkUp, LookForDonor
from tests.simulator.checkers import Violation
from tests.simulator.scenarios.loops.epoch_job import STEP_S, Job, Patient
from tests.simulator.world import World

EPOCH = 40
CANNOT_ENTER = LookForDonor(cannot_enter="its loader cannot skip")


class AdmitsInMidEpoch(Patient):
    """T4f dropped."""

    def cast_vote(self, ballot):
        return super().cast_vote(msgspec.structs.replace(ballot, is_mid_epoch=False))


def job_with_waiting_g2(replica=Patient, **config):
    job = Job(replica, epoch=1, **config)
    job.world.script.steps_per_epoch = EPOCH
    job.world.processes["g2"].feed(CANNOT_ENTER)
    assert job.reaches(lambda: job["g0"].step == 12)
    job.replace_g2()
    return job


def test_it_enters_at_the_next_epoch_and_its_successor_at_any_batch():
    job = job_with_waiting_g2()
    assert job.step_of_entry() == EPOCH
    job.replace_g2()
    assert job.step_of_entry() < EPOCH + 5


def test_members_that_admit_it_earlier_are_caught():
    with pytest.raises(Violation, match="T4f"):
        job_with_waiting_g2(AdmitsInMidEpoch).step_of_entry()


def test_another_group_rejoins_meanwhile():
    job = job_with_waiting_g2()
    job.world.processes["g1"].kill()
    job.world.restart("g1")
    assert job.reaches(lambda: job["g1"].member.incarnation > 3 and job["g1"].holds_state)
    assert job["g1"].step < 20
    assert job.step_of_entry() == EPOCH


def test_another_group_is_drained_meanwhile():
    job = job_with_waiting_g2()
    job.world.lighthouse.ask(DrainGroup("g1"))
    assert job.reaches(lambda: job["g1"].departure.has_left, 3 * STEP_S)
    assert job.step_of_entry() == EPOCH


def test_it_is_admitted_as_soon_as_the_others_are_too_few():
    job = job_with_waiting_g2(min_replicas=2)
    assert job.reaches(lambda: job["g0"].step == 20)
    job.world.lighthouse.ask(DrainGroup("g1"))
    assert 20 <= job.step_of_entry() <= 22


def test_it_does_not_hold_up_the_last_members_that_leave():
    job = job_with_waiting_g2()
    job.world.script.steps_per_epoch = 10_000
    for group in ("g0", "g1"):
        job.world.lighthouse.ask(DrainGroup(group))
    assert job.reaches(lambda: job["g0"].departure.has_left and job["g1"].departure.has_left)
    assert job["g0"].lineage == job["g1"].lineage


class NeverEntersInMidEpoch(Replica):
    def receive(self, event, now):
        out = super().receive(event, now)
        if isinstance(event, LinkUp) and not self.holds_state:
            out += super().receive(CANNOT_ENTER, now)
        return out


@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 500), marks=pytest.mark.soak)], ids=["few", "many"]
)
def test_the_job_finishes_through_any_failures(seeds):
    for seed in seeds:
        world = World(seed, groups=3, steps=12, optimizers=2, replica_type=NeverEntersInMidEpoch)
        world.script.has_epochs = True
        world.script.steps_per_epoch = 4
        outcome = world.run()
        assert outcome.is_ok, str(outcome)
