"""Some processes run a newer release, until somebody takes it back. No quorum mixes releases."""

import dataclasses
from typing import Any

import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.membership.history_start import HistoryStart
from everstep.core.lighthouse.membership.proposals import Proposer
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.types import Quorum
from tests.simulator.checkers import Violation, Weights
from tests.simulator.process import Process
from tests.simulator.sabotage.sabotage import SabotagedLighthouse
from tests.simulator.trainer import Trainer
from tests.simulator.world import Outcome, World

SEEDS = range(12)
TAKEN_BACK_AFTER_S = 2.0
LAST_NEWER_START = 12


def release_of(name: str) -> str:
    """Return the release of a process such as `g1@6`: every third start is newer, for a while."""
    start = int(name.partition("@")[2])
    return "0.4.0" if start % 3 == 0 and start <= LAST_NEWER_START else "0.3.0"


class OfARelease(Process):
    def __init__(self, world: World, name: str, config: ReplicaConfig, initial: Weights) -> None:
        # With a grace, a last group that the operator drains waits for a successor, too.
        config = dataclasses.replace(config, releases=(release_of(name),), drain_grace_s=1 / 3)
        super().__init__(world, name, config, initial)
        if release_of(name) == "0.4.0":
            world.after(TAKEN_BACK_AFTER_S, lambda: world.exited(self))


class MixedWorld(World):
    def joined(self, party: Trainer, quorum: Quorum) -> None:
        names = [member.store for member in quorum.members]
        if len({release_of(name) for name in names}) > 1:
            raise Violation(f"G19 the quorum of {names} has two releases")
        super().joined(party, quorum)


class _ProposesAnyRelease(Proposer):
    def _runs_release(self, joiner: Peer, of_members: Any) -> bool:
        return True


class ProposesAnyRelease(SabotagedLighthouse):
    proposer_type = _ProposesAnyRelease


class _StartsWithEverybody(HistoryStart):
    def _choose_first_members(self, joiners: list[Peer]) -> list[Peer]:
        return joiners


class StartsWithEverybody(SabotagedLighthouse):
    history_start_type = _StartsWithEverybody


def outcome(seed: int, lighthouse: type[LighthouseMachine] = LighthouseMachine) -> Outcome:
    world = MixedWorld(
        seed, groups=2 + seed % 3, steps=10, process_type=OfARelease, lighthouse_type=lighthouse
    )
    return world.run()


def test_no_quorum_has_two_releases_whatever_fails() -> None:
    assert [str(found) for found in map(outcome, SEEDS) if not found.is_ok] == []


@pytest.mark.soak
def test_no_quorum_has_two_releases_in_many_schedules() -> None:
    assert [str(found) for found in map(outcome, range(1000)) if not found.is_ok] == []


@pytest.mark.parametrize("sabotaged", [ProposesAnyRelease, StartsWithEverybody])
def test_a_lighthouse_without_the_rule_is_caught(sabotaged: type[LighthouseMachine]) -> None:
    assert any("G19" in outcome(seed, sabotaged).result for seed in SEEDS)
