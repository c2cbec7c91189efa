"""A group that rejoins compiles its first step, and the others train on meanwhile."""

import dataclasses
from typing import Any

import pytest

from everstep.core.member.learners import NCCL_REENTRY_S
from tests.simulator.budgets import Faults
from tests.simulator.scenarios.slow_first_step import COMPILE_S, Compiles, Lighthouse
from tests.simulator.schedules import LAN, at
from tests.simulator.world import World
from tests.support.variants import with_quick

A_STEP_S = 0.5  # with all that comes with it, by those who are far enough already
A_KILL = (at("VoteCast", "kill", nth=60, seconds=0.1),)


class LoadsKernels(Compiles):
    """The first step of a process on a GPU, which does not compile."""

    compile_s = 5.0

    def __init__(self, world, name, config, *more) -> None:
        super().__init__(world, name, dataclasses.replace(config, reentry_s=NCCL_REENTRY_S), *more)


class CompilesOnGpu(LoadsKernels):
    compile_s = COMPILE_S


class WaitsForNewcomers(Lighthouse):
    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._stuck._can_continue_without = lambda newcomer: False


class IgnoresTheCostOfNccl(Lighthouse):
    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        check = self._stuck._progress.check_newcomer
        self._stuck._progress.check_newcomer = lambda *arguments: check(*arguments[:-1])


def steps_while_one_compiles(seed, lighthouse, process_type=Compiles) -> int:
    world = World(
        seed,
        groups=2 + seed % 2,
        steps=20,
        faults=Faults(),
        triggers=A_KILL,
        climate=LAN,
        process_type=process_type,
        lighthouse_type=lighthouse,
    )
    world.proactive_recovery = True
    outcome = world.run()
    assert outcome.result == "ok", str(outcome)
    (steps,) = [
        it.steps_meanwhile for it in world.living() if isinstance(it, Compiles) and it._has_compiled
    ]
    return steps


@pytest.mark.parametrize("seed", with_quick(range(8), 0, 1))
def test_the_others_train_on_while_a_newcomer_compiles(seed: int) -> None:
    assert steps_while_one_compiles(seed, Lighthouse) >= 0.8 * COMPILE_S / A_STEP_S


def test_without_that_rule_they_stall() -> None:
    assert steps_while_one_compiles(0, WaitsForNewcomers) == 0


def test_with_nccl_they_wait_for_a_cold_step_but_not_for_a_compilation() -> None:
    assert steps_while_one_compiles(0, Lighthouse, LoadsKernels) == 0
    assert steps_while_one_compiles(0, Lighthouse, CompilesOnGpu) > 0
    assert steps_while_one_compiles(0, IgnoresTheCostOfNccl, LoadsKernels) > 0
