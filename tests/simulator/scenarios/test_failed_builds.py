"""A group with which no process group can be built stays out for growing pauses (rule G10)."""

import math

import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.state.failed_builds import (
    JOINER_FAILURES,
    MEMBER_FAILURES,
    FailedBuilds,
)
from tests.simulator.budgets import Faults
from tests.simulator.checkers import Violation
from tests.simulator.schedules import LAN
from tests.simulator.world import PATH_PAUSE_S, World

BROKEN_FOR_S = 6.0


class BrokenNodes(World):
    """The first `broken` groups cannot build for a while. They begin that as joiners or members."""

    def __init__(self, seed, *, broken, are_killed, **options):
        super().__init__(seed, groups=4, steps=4, faults=Faults(), climate=LAN, **options)
        self._broken = [f"g{number}" for number in range(broken)]
        self._are_killed = are_killed
        self.steps_meanwhile = self.rounds = 0
        self.fewest_holders = self.groups

    def _holders(self):
        return sum(process.replica.lineage is not None for process in self.living())

    def _run_schedule(self):
        super()._run_schedule()
        self._goal = None
        self._run_until(lambda: self._holders() == self.groups and self._highest() > 2, math.inf)
        self.cannot_build.update(self._broken)
        for name in self._broken:
            if self._are_killed:
                self.processes[name].kill()
                self.after(0.2, lambda name=name: self.restart(name))
            else:
                self.processes[name].report_spurious_error(None)
        step, fixed_at = self._highest(), self.now + BROKEN_FOR_S

        def is_fixed():
            self.fewest_holders = min(self.fewest_holders, self._holders())
            return self.now >= fixed_at

        self._run_until(is_fixed, fixed_at)
        self.steps_meanwhile = self._highest() - step
        self.rounds = len(self.lighthouse.rounds_opened())
        self.cannot_build.clear()
        self._heal()


def check_that_it_costs_few_rounds(world, broken):
    outcome = world.run()
    pauses = math.ceil(math.log2(1 + BROKEN_FOR_S / PATH_PAUSE_S))
    enough = broken * (1 + MEMBER_FAILURES + JOINER_FAILURES + pauses)
    if outcome.result != "ok" or world.rounds > enough or world.steps_meanwhile < 10:
        raise Violation(f"{world.rounds} rounds, {world.steps_meanwhile} steps; {outcome}")


@pytest.mark.parametrize("allows_catch_up", [False, True])
@pytest.mark.parametrize(
    ("broken", "are_killed", "ranks"),
    [
        (1, True, 1),
        pytest.param(2, True, 1, marks=pytest.mark.soak(release=True)),
        (1, False, 1),
        pytest.param(1, True, 2, marks=pytest.mark.soak(release=True)),
    ],
)
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.soak)])
def test_the_others_train_on_and_it_rejoins_when_it_is_fixed(
    broken, are_killed, ranks, allows_catch_up, seed
):
    world = BrokenNodes(
        seed, broken=broken, are_killed=are_killed, ranks=ranks, allows_catch_up=allows_catch_up
    )
    check_that_it_costs_few_rounds(world, broken)


def test_a_fault_that_is_common_to_all_leaves_the_state_on_half_of_the_groups():
    world = BrokenNodes(0, broken=4, are_killed=False)
    outcome = world.run()
    assert outcome.result == "ok", str(outcome)
    assert world.fewest_holders >= 2


class _BlamesNobody(FailedBuilds):
    def check(self, *_):
        return []


class TriesForEver(LighthouseMachine):
    def __init__(self, config, *args, **options):
        super().__init__(config, *args, **options)
        self._rounds._builds = _BlamesNobody(config.path_pause_s)


@pytest.mark.parametrize(
    "are_killed",
    [True, pytest.param(False, marks=pytest.mark.soak(release=True))],
    ids=["a joiner", "a member"],
)
def test_a_lighthouse_that_tries_for_ever_is_caught(are_killed):
    world = BrokenNodes(0, broken=1, are_killed=are_killed, lighthouse_type=TriesForEver)
    with pytest.raises(Violation, match=r"^\d{2,} rounds|livelock"):
        check_that_it_costs_few_rounds(world, broken=1)
