"""Some processes find no GPU, and fall back to Gloo. No quorum mixes backends."""

import dataclasses

import msgspec
import pytest

from everstep.core.lighthouse.admission import Admission
from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.messages import Effect, Hello
from everstep.core.types import Quorum, RefusalCode
from tests.simulator.checkers import Violation, Weights
from tests.simulator.process import Process
from tests.simulator.sabotage.sabotage import SabotagedLighthouse
from tests.simulator.trainer import Trainer
from tests.simulator.world import Outcome, World

SEEDS = range(12)
LAST_START_WITHOUT_GPU = 12
REPAIRED_AFTER_S = 2.0


def backend_of(name: str) -> str:
    """Return the backend of a process such as `g1@6`: every third has no GPU, for a while."""
    start = int(name.partition("@")[2])
    return "gloo" if start % 3 == 0 and start <= LAST_START_WITHOUT_GPU else "nccl"


class WithBackend(Process):
    def __init__(self, world: World, name: str, config: ReplicaConfig, initial: Weights) -> None:
        config = dataclasses.replace(config, backend=backend_of(name), drain_grace_s=1 / 3)
        super().__init__(world, name, config, initial)
        if backend_of(name) == "gloo":
            world.after(REPAIRED_AFTER_S, lambda: world.exited(self))


class MixedWorld(World):
    def joined(self, party: Trainer, quorum: Quorum) -> None:
        names = [member.store for member in quorum.members]
        if len({backend_of(name) for name in names}) > 1:
            raise Violation(f"G20 the quorum of {names} has two backends")
        super().joined(party, quorum)

    def left(self, process: Process) -> None:
        refusal = process.replica.departure.refusal
        if refusal is not None and refusal.code is RefusalCode.BAD_CONFIG:
            self.after(0.01, lambda: self.exited(process))
        else:
            super().left(process)


def outcome(seed: int, lighthouse: type[LighthouseMachine] = LighthouseMachine) -> Outcome:
    return MixedWorld(
        seed, groups=2 + seed % 3, steps=10, process_type=WithBackend, lighthouse_type=lighthouse
    ).run()


@pytest.mark.parametrize("seeds", [SEEDS, pytest.param(range(300), marks=pytest.mark.soak)])
def test_no_quorum_has_two_backends_whatever_fails(seeds: range) -> None:
    assert [str(found) for found in map(outcome, seeds) if not found.is_ok] == []


class _IgnoresBackends(Admission):
    def hello(self, link: int, hello: Hello, now: float) -> list[Effect]:
        return super().hello(link, msgspec.structs.replace(hello, backend=""), now)


class IgnoresBackends(SabotagedLighthouse):
    admission_type = _IgnoresBackends


def test_a_lighthouse_without_the_rule_is_caught() -> None:
    assert any("G20" in outcome(seed, IgnoresBackends).result for seed in SEEDS)
