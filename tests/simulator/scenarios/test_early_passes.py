"""A group whose loop begins with a rollout never makes it with its initial weights (P7)."""

import dataclasses

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.membership.donors import Donors
from everstep.core.member.replica import Replica
from everstep.core.member.replica_events import LookForDonor, ReadyToJoin
from tests.simulator.budgets import Faults
from tests.simulator.checkers import Violation
from tests.simulator.process import Process
from tests.simulator.scenarios.loops.epoch_job import CLIMATE
from tests.simulator.world import World

GROUPS = 3
ASK_AGAIN_S = 2.0


class Plays(Process):
    """Its loop marks no start, so it makes a pass before it joins, as FirstWeights sees it."""

    has_played = False

    def feed(self, event):
        if isinstance(event, ReadyToJoin):
            self._ask()
        else:
            super().feed(event)

    def _ask(self):
        if self.replica.joining.donors_named:
            self._play()
            self.has_played = True
            super().feed(ReadyToJoin(serves_passes=True))
        elif self.is_alive:
            super().feed(LookForDonor())
            self._world.after(ASK_AGAIN_S, self._ask)

    def _play(self):
        answer = self.replica.joining.donor
        trained = [it for it in self._world.living() if it.replica.step > 0]
        if trained and not answer.exists and not answer.has_unmarked_loop:
            raise Violation(f"P7 {self.name} plays with its initial weights")
        if len(trained) >= self._world.lighthouse.config.min_replicas and not answer.exists:
            raise Violation(f"P7 {self.name} joins for a pass, and members that could train wait")
        if answer.exists and not answer.is_only_for_passes:
            raise Violation(f"P7 {self.name} would catch up with members that do not allow it")


class ServesNoPasses(Replica):
    def hello(self):
        return msgspec.structs.replace(super().hello(), serves_passes_at=())


def answering_with(**fields):
    class Broken(Donors):
        def answer(self, request, now):
            return msgspec.structs.replace(super().answer(request, now), **fields)

    return Broken


def rejoin(seed, min_replicas, donors_type=Donors, replica_type=Replica):
    """Kill a group of a job that trains, and return whether all train together again."""

    def lighthouse(*args, **more):
        machine = LighthouseMachine(*args, **more)
        machine._donors = donors_type(machine._state)
        return machine

    world = World(
        seed,
        groups=GROUPS,
        steps=1000,
        faults=Faults(),
        climate=CLIMATE,
        process_type=Plays,
        replica_type=replica_type,
        lighthouse_type=lighthouse,
    )
    world.lighthouse.config = dataclasses.replace(
        world.lighthouse.config, min_replicas=min_replicas
    )
    world.proactive_recovery = True
    world.lighthouse.start()
    for group in range(GROUPS):
        world.start_process(f"g{group}")

    def reaches(step):
        return world._run_until(
            lambda: world.processes["g2"].replica.step >= step, world.now + 5000
        )

    assert reaches(5)
    world.processes["g2"].kill()
    world.restart("g2")
    return reaches(12) and world.processes["g2"].has_played


@pytest.mark.parametrize("min_replicas", [1, GROUPS])
def test_the_pass_gets_the_weights_from_a_donor_or_else_by_joining(min_replicas):
    assert all(rejoin(seed, min_replicas) for seed in range(5))


@pytest.mark.parametrize(
    ("min_replicas", "broken", "why"),
    [
        (1, {"replica_type": ServesNoPasses}, "initial weights"),
        (GROUPS, {"donors_type": answering_with(has_unmarked_loop=False)}, "initial weights"),
        (1, {"donors_type": answering_with(addresses=())}, "could train wait"),
        (1, {"donors_type": answering_with(is_only_for_passes=False)}, "would catch up"),
    ],
)
def test_a_dropped_rule_is_caught(min_replicas, broken, why):
    with pytest.raises(Violation, match=f"P7.*{why}"):
        rejoin(0, min_replicas, **broken)
