"""A history begins only from a state that is known to be the right one (G22)."""

import dataclasses

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import StartNewHistory
from everstep.core.lighthouse.membership.history_start import HistoryStart
from everstep.core.member.replica import Replica
from everstep.core.messages import Hello
from tests.simulator.budgets import Faults, Trigger
from tests.simulator.checkers import Violation
from tests.simulator.process import Process
from tests.simulator.sabotage.sabotage import SabotagedLighthouse
from tests.simulator.world import World

RESUMED_AT = 3


class OnlyOneHasLoaded(Process):
    """All name the same start, as after a broadcast of the epoch. Only g1 has the weights."""

    def __init__(self, world, name, config, initial):
        super().__init__(world, name, self.configured(config), initial)

    def configured(self, config):
        needs_initial_donor = config.replica_id != "g1"
        return dataclasses.replace(
            config, start_step=RESUMED_AT, needs_initial_donor=needs_initial_donor
        )

    def _build(self, quorum, claim):
        is_new = claim.lineage is not None and claim.lineage.is_before_first_step
        if is_new and not self.fetched_in and self.replica_id != "g1":
            raise Violation(f"I12 {self.name} begins a history with weights that it never loaded")
        super()._build(quorum, claim)


class OnlyOneHasACheckpoint(OnlyOneHasLoaded):
    def configured(self, config):
        return dataclasses.replace(config, start_step=RESUMED_AT * (config.replica_id == "g1"))


class _TakesAnyJoiner(HistoryStart):
    def _describe_missing_donor(self):
        return ""


class TakesAnyJoiner(SabotagedLighthouse):
    history_start_type = _TakesAnyJoiner


class HidesItsNeed(Replica):
    """An equal start counts as equal weights."""

    def hello(self) -> Hello:
        return msgspec.structs.replace(super().hello(), needs_initial_donor=False)


def world_whose_initial_donor_dies(seed, process_type, down_s=5.0, **more):
    dies = Trigger(point="Build", fault="kill", by="g1", victim="g1", seconds=down_s)
    world = World(
        seed,
        groups=3,
        steps=12,
        faults=Faults(),
        triggers=(dies,),
        process_type=process_type,
        agents=True,
        **more,
    )
    world.lighthouse.start()
    world.start_process("g1")
    world._run_until(lambda: world.processes["g1"].replica.member.incarnation > 0, 60.0)
    world.start_process("g0")
    world.start_process("g2")
    return world


def trains(world, within_s=300.0):
    return world._run_until(lambda: world._highest() >= RESUMED_AT + 2, world.now + within_s)


SCRIPTS = [OnlyOneHasLoaded, OnlyOneHasACheckpoint]


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("seeds", [range(10), pytest.param(range(300), marks=pytest.mark.soak)])
def test_the_others_wait_for_an_initial_donor_that_dies_before_they_have_its_state(script, seeds):
    for seed in seeds:
        world = world_whose_initial_donor_dies(seed, script)
        assert trains(world), seed
        assert any(fault.startswith("kill") for fault in world.faults.done)


@pytest.mark.parametrize(
    ("script", "sabotage"),
    [
        (OnlyOneHasLoaded, {"lighthouse_type": TakesAnyJoiner}),
        (OnlyOneHasLoaded, {"replica_type": HidesItsNeed}),
        (OnlyOneHasACheckpoint, {"lighthouse_type": TakesAnyJoiner}),
    ],
)
def test_a_history_that_begins_without_the_initial_donor_is_caught(script, sabotage):
    with pytest.raises(Violation, match="I12"):
        trains(world_whose_initial_donor_dies(0, script, **sabotage))


def test_the_operator_may_discard_the_checkpoint_of_an_initial_donor_that_stays_down():
    world = world_whose_initial_donor_dies(0, OnlyOneHasACheckpoint, down_s=3600.0)
    assert not trains(world)
    world.lighthouse.ask(StartNewHistory())
    with pytest.raises(Violation, match="weights that it never loaded"):
        trains(world)
