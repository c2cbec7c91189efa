"""An initial donor finds its newest checkpoint damaged, and begins the history at an earlier step.

It has told the lighthouse the later step by then. The others learn the right one from its claim.
"""

import dataclasses

import pytest

from everstep.core.member.replica_events import ReadyToJoin
from everstep.core.types import initial_lineage
from tests.simulator.budgets import Faults, Trigger
from tests.simulator.process import Process
from tests.simulator.world import World

DAMAGED_STEP = 3
READ_S = 0.05


class FindsDamage(Process):
    """It does what `HeldState.confirm_start_step` in replica_groups/engine/joining/held_state.py does."""

    def __init__(self, world, name, config, initial):
        super().__init__(world, name, dataclasses.replace(config, start_step=DAMAGED_STEP), initial)

    def _build(self, quorum, claim):
        lineage = claim.lineage
        if lineage is None or lineage != initial_lineage(lineage.history, DAMAGED_STEP):
            super()._build(quorum, claim)
            return
        self._world.faults.reached("Reading", self)
        self.wait_for(("read",), self._world.rng.uniform(0, READ_S), lambda: self._fall(lineage))

    def _fall(self, lineage):
        if self._may_fall() and self.replica.lineage == lineage:
            # No step is undone, so the checkers forget the one that it never held.
            self._world.checkers._lineage_of.pop(self.name, None)
            self._world.checkers.committed.pop((lineage.history, DAMAGED_STEP), None)
            self._applied_step = -1
            self._report(ReadyToJoin(0))

    def _may_fall(self):
        return not self.replica.is_frozen


class FallsWithinARound(FindsDamage):
    def _may_fall(self):
        return True


def results(process_type, seeds):
    for seed in seeds:
        fault = ("kill", "link", "lighthouse")[seed % 3]
        world = World(
            seed,
            groups=3,
            steps=12,
            faults=Faults(kill=seed % 2),
            triggers=(Trigger(point="Reading", fault=fault, victim="other"),),
            process_type=process_type,
        )
        outcome = world.run()
        if not outcome.is_ok:
            yield f"seed {seed}: {outcome.result}"


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(300), marks=pytest.mark.soak)])
def test_the_job_continues_whatever_fails_while_the_initial_donor_reads(seeds):
    assert list(results(FindsDamage, seeds)) == []


def test_an_initial_donor_that_changes_its_step_within_a_failure_round_is_caught():
    # The search begins at a seed that is known to catch it.
    assert "cannot commit late" in next(results(FallsWithinARound, range(64, 164)))
