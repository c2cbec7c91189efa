"""A stop and a drain end the job, though a group that has come back hangs in its first step."""

import dataclasses
from collections.abc import Callable
from typing import Any

import pytest

from everstep.core.lighthouse.lighthouse import DrainGroup, LighthouseMachine
from everstep.core.lighthouse.membership.leaving import GRACE_S
from everstep.core.lighthouse.state.job_config import JobConfig
from tests.simulator.budgets import Faults
from tests.simulator.process import Process
from tests.simulator.schedules import LAN, at
from tests.simulator.world import World
from tests.support.variants import with_quick

FOR_EVER_S = 1e6


class Hangs(Process):
    """A process that was started again never ends its first computation."""

    hangs = False

    def wait_for(self, what: tuple[str, ...], delay: float, then: Callable[[], None]) -> None:
        is_late = int(self.name.partition("@")[2]) > self._world.groups
        if what == ("compute",) and is_late:
            self.hangs = True
            delay = FOR_EVER_S
        super().wait_for(what, delay, then)


class ContinuesWithoutIt(LighthouseMachine):
    """The group that hangs is soon evicted, and is a joiner from then on."""

    def __init__(self, config: JobConfig, *args: Any, **more: Any) -> None:
        config = dataclasses.replace(
            config, min_replicas=1, stuck_floor_s=10.0, stuck_initial_s=300.0
        )
        super().__init__(config, *args, **more)


class NeedsIt(ContinuesWithoutIt):
    """The group that hangs stays a member, as under `min_replicas`."""

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._stuck._can_continue_without = lambda newcomer: False


class AwaitsAnyJoiner(ContinuesWithoutIt):
    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._proposer.handover.expects_successor = lambda now: bool(self._joiners)


class AwaitsAnyMember(NeedsIt):
    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._stuck.check = lambda peer, beat, now: []


def ends_in_time(seed: int, lighthouse: type[LighthouseMachine], *, is_stop: bool) -> bool:
    world = World(
        seed,
        groups=2 + seed % 2,
        steps=20,
        faults=Faults(),
        triggers=(at("VoteCast", "kill", nth=60, seconds=0.1),),
        climate=LAN,
        process_type=Hangs,
        lighthouse_type=lighthouse,
    )
    world.proactive_recovery = True
    world._run_schedule()
    assert world._run_until(lambda: any(it.hangs for it in world.living()), world.now + 60)
    world._run_until(lambda: False, world.now + 0.7 * seed)
    healthy = [process for process in world.living() if not process.hangs]
    events: list[str] = []
    world.trace = events.append
    for group in world.lighthouse.machine.members():
        world.lighthouse.ask(DrainGroup(group, is_stop=is_stop))
    have_left = world._run_until(
        lambda: all(process.replica.departure.has_left for process in healthy), world.now + GRACE_S
    )
    # A leaver's closing connection may cut another's last vote. That one then makes one more step.
    is_vote_cut = any("collective failed" in event for event in events)
    steps = [process.replica.step for process in healthy]
    if have_left and is_vote_cut:
        assert max(steps) - min(steps) <= 1
    elif have_left:
        assert len({process.replica.lineage for process in healthy}) == 1
    return have_left


@pytest.mark.parametrize("seed", with_quick(range(4), 0))
@pytest.mark.parametrize("is_stop", [True, False])
@pytest.mark.parametrize("lighthouse", [ContinuesWithoutIt, NeedsIt])
def test_all_leave_after_one_step_within_their_grace(
    lighthouse: type[LighthouseMachine], is_stop: bool, seed: int
) -> None:
    assert ends_in_time(seed, lighthouse, is_stop=is_stop)


@pytest.mark.parametrize("lighthouse", [AwaitsAnyJoiner, AwaitsAnyMember])
def test_without_those_limits_they_stay(lighthouse: type[LighthouseMachine]) -> None:
    assert not ends_in_time(3, lighthouse, is_stop=False)
