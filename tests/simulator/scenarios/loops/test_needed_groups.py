"""A step waits for the groups that its script needs, through any failures (T7)."""

import msgspec
import pytest

from everstep.core.member.replica import Replica
from everstep.core.needs import Needs
from tests.simulator.budgets import Faults
from tests.simulator.world import World

ALL = Needs(groups=3, why="it gathers")


class NeedsAll(Replica):
    needs = ALL


class CommitsWithoutThem(NeedsAll):
    """T7 dropped."""

    def next_move(self, *, at_vote=False, awaits_needed=False):
        return super().next_move(at_vote=at_vote)

    def cast_vote(self, ballot):
        return super().cast_vote(msgspec.structs.replace(ballot, awaits_needed=False))


def world_of(seed, replica, **options):
    world = World(seed, groups=3, steps=12, replica_type=replica, allows_catch_up=False, **options)
    world.script.needs = ALL
    return world


@pytest.mark.parametrize(
    "seeds", [range(25), pytest.param(range(25, 1000), marks=pytest.mark.soak)], ids=["few", "many"]
)
def test_no_step_commits_without_them_and_the_job_finishes(seeds):
    for seed in seeds:
        outcome = world_of(seed, NeedsAll).run()
        # In the simulator, a group that has been drained, or has left, never comes back.
        is_gone = any(fault.startswith(("drain", "leave")) for fault in outcome.faults)
        is_short = outcome.result.startswith("STUCK") and is_gone
        assert outcome.is_ok or is_short, str(outcome)


def test_members_that_do_not_wait_are_caught():
    assert any("T7" in str(world_of(seed, CommitsWithoutThem).run()) for seed in range(25))


def test_the_status_says_whom_the_job_waits_for_and_two_absent_groups_enter_together():
    world = world_of(0, NeedsAll, faults=Faults())
    world.lighthouse.start()
    for group in ("g0", "g1", "g2"):
        world.start_process(group)
    survivor = world.processes["g0"].replica

    def run_until(condition):
        return world._run_until(condition, world.now + 60)

    assert run_until(lambda: survivor.step == 5)
    for group in ("g1", "g2"):
        world.processes[group].kill()
    world.restart("g1")
    assert not run_until(lambda: survivor.step > 6 or world.processes["g1"].replica.holds_state)
    waits = world.lighthouse.machine.status(world.now)["waits"]
    assert waits == "the script needs 2 more of its groups, because it gathers"
    world.restart("g2")
    assert run_until(lambda: survivor.step == 8)
