"""NaN that comes by chance blames no machine, and a bad machine is found amid it."""

import msgspec
import pytest

from everstep.core.batches.suspect_batches import SuspectBatches
from tests.simulator.batches.chance import MONTH, ChanceWorld
from tests.simulator.checkers import Violation


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize(
    ("groups", "chance", "steps"),
    [
        (3, 0.01, MONTH // 4),
        (1000, 1e-4, 1000),
        soak(2, 0.1, MONTH),
        soak(3, 0.1, MONTH),
        soak(3, 0.01, 20 * MONTH),
        soak(64, 1e-3, 3 * MONTH),
        soak(1000, 1e-4, MONTH),
        soak(1000, 1e-3, MONTH // 4),
    ],
)
def test_nan_that_comes_by_chance_on_all_groups_alike_blames_no_machine(groups, chance, steps):
    assert ChanceWorld(0, groups, chance).run(steps).step == steps


def through_changes(suspect_batches_type):
    """NaN becomes common, all groups but one restart, and the job grows and shrinks."""
    world = ChanceWorld(0, 3, 0.0, suspect_batches_type).run(1000)
    world.chance = 0.05
    world.run(1000)
    world.restart(1)
    world.restart(2)
    world.run(100)
    world.resize(100)
    world.chance = 0.001
    world.run(100)
    world.resize(2)
    return world.run(100)


def test_neither_a_change_of_that_chance_nor_of_the_members_blames_a_machine():
    assert through_changes(SuspectBatches).excluded == []


@pytest.mark.parametrize(
    ("groups", "chance", "bad_machines", "within_steps"),
    [
        (3, 0.0, {1: 0.1}, 300),
        (3, 0.01, {1: 0.1}, 1000),
        (3, 0.0, {0: 1.0, 1: 1.0}, 1),
        (1000, 1e-4, {7: 0.05}, 300),
        soak(2, 0.0, {1: 0.01}, 5000),
        soak(4, 0.01, {0: 1.0, 1: 1.0}, 1),
        soak(64, 1e-3, {7: 0.02}, 2000),
        soak(1000, 0.0, {7: 0.001}, 10_000),
        soak(1000, 1e-4, {7: 1.0, 8: 1.0, 9: 0.1}, 200),
    ],
)
def test_a_machine_that_goes_bad_is_found(groups, chance, bad_machines, within_steps):
    world = ChanceWorld(0, groups, chance).run(500)
    world.bad_machines = dict(bad_machines)
    assert sorted(world.run(within_steps).excluded) == sorted(bad_machines)


def with_a_nan_each_week(suspect_batches_type):
    world = ChanceWorld(0, 1000, 0.0, suspect_batches_type)
    for _ in range(6):
        world.attempt({7})
        world.run(MONTH // 4)
    return world


def test_strikes_fade():
    assert len(with_a_nan_each_week(SuspectBatches).suspect_batches.strikes) == 1


class NeverForgets(SuspectBatches):
    def _forget_strikes(self, step):
        pass


class ForgetsWhoHasLeft(SuspectBatches):
    def _bad_machines(self, members, step):
        self.strikes = [strike for strike in self.strikes if strike.member in members]
        return super()._bad_machines(members, step)


class CountsToThree(SuspectBatches):
    def _bad_machines(self, members, step):
        struck = [strike.member for strike in self.strikes]
        return {member: "three strikes" for member in members if struck.count(member) >= 3}


@pytest.mark.parametrize(
    ("job", "sabotage"),
    [
        (with_a_nan_each_week, NeverForgets),
        (through_changes, ForgetsWhoHasLeft),
        (through_changes, CountsToThree),
    ],
)
def test_a_rule_that_blames_a_machine_for_chance_is_caught(job, sabotage):
    with pytest.raises(Violation, match="B5"):
        job(sabotage)


def test_the_strikes_that_release_0_4_has_stored_can_be_read():
    stored = b'{"strikes": [{"member": ["0", 1], "is_measured": true}], "skips": 2}'
    assert msgspec.json.decode(stored, type=SuspectBatches).for_new_history() == SuspectBatches(
        skips=2
    )
