"""Schedules in which the lighthouse dies in the middle of what it does, is stopped, or forgets."""

import dataclasses

import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.member.replica import Replica
from everstep.core.messages import Persist
from tests.simulator.budgets import LIGHTHOUSE_POINTS, SENDING_POINTS, Faults, Trigger
from tests.simulator.lighthouse_node import LighthouseNode
from tests.simulator.schedules import HASTY, LAN, at
from tests.simulator.world import Outcome, World

PLENTY = Faults(kill=3, join=1, drain=1, link=1, error=3)
DEATHS = [(point, "lighthouse") for point in LIGHTHOUSE_POINTS]
DEATHS += [(point, "lighthouse_sending") for point in dict.fromkeys(SENDING_POINTS)]
# The schedules with a death at these points take ten times as long as the others.
SLOW_POINTS = ("lighthouse:Failed", "lighthouse:Ready", "lighthouse:sent:Notice")


def marked_deaths():
    for point, fault in DEATHS:
        marks = pytest.mark.soak(release=True) if point in SLOW_POINTS else ()
        yield pytest.param(point, fault, id=point, marks=marks)


@pytest.mark.parametrize("schedules", [3, pytest.param(6, marks=pytest.mark.soak)])
@pytest.mark.parametrize(("point", "fault"), list(marked_deaths()))
def test_the_lighthouse_may_die_at_any_point_of_a_round_and_again_at_its_next(
    point: str, fault: str, schedules: int
) -> None:
    struck = 0
    for nth in range(1, schedules + 1):
        deaths = tuple(at(point, fault, nth=n, seconds=0.05) for n in (nth, nth + 3))
        climate = (LAN, HASTY)[nth % 2]
        outcome = World(
            nth, groups=3, steps=8, faults=PLENTY, triggers=deaths, climate=climate
        ).run()
        assert outcome.is_ok, str(outcome)
        struck += fault in outcome.faults
    assert struck >= 2, "the schedules hardly ever reached their point"


def test_a_lighthouse_that_is_stopped_for_ten_seconds_evicts_nobody() -> None:
    for seed in range(10):
        stop = Trigger(point="VoteEnded", fault="lighthouse_stop", nth=9, seconds=10.0)
        world = World(seed, groups=4, steps=6, faults=Faults(), triggers=(stop,), climate=LAN)
        assert world.run().result == "ok"
        events = [log.event for log in world.lighthouse.logs]
        assert not {"round opened", "member failed", "member evicted"} & set(events)


class CountsItsOwnPause(LighthouseMachine):
    """G4 dropped: the deadline of a round passes while the answers wait to be read."""

    def _extend_deadlines_if_paused(self, now):
        pass


@pytest.mark.parametrize(
    ("lighthouse", "evicts_the_living"), [(LighthouseMachine, False), (CountsItsOwnPause, True)]
)
def test_a_lighthouse_that_is_stopped_in_a_round_evicts_only_the_dead(
    lighthouse, evicts_the_living
):
    kill = at("VoteEnded", "kill", by="g3", nth=4)
    stop = Trigger(point="lighthouse:Ready", fault="lighthouse_stop", nth=1, seconds=10.0)
    for seed in range(4):
        world = World(
            seed,
            groups=4,
            steps=6,
            faults=Faults(),
            triggers=(kill, stop),
            climate=LAN,
            lighthouse_type=lighthouse,
        )
        assert world.run().result == "ok"
        assert any(process.replica.evictions for process in world.living()) == evicts_the_living


class ForgetsItsOwnQuorum(Replica):
    """Many proposals push the list of its own quorum out of its memory."""

    def _recall(self, quorum_id):
        return self._known_quorums.get(quorum_id)


@pytest.mark.parametrize(
    ("replica", "result"),
    [
        (Replica, "ok"),
        pytest.param(ForgetsItsOwnQuorum, "STUCK", marks=pytest.mark.soak(release=True)),
    ],
)
def test_joiners_get_in_after_a_crash_loop_and_a_restart_of_the_lighthouse_within_one_step(
    replica, result
):
    outcome = World(3959, groups=7, has_relays=False, steps=12, replica_type=replica).run()
    assert outcome.result.startswith(result), outcome


class WritesAnOlderRecordLast(LighthouseMachine):
    """After each new record, it writes the one that it would have written before the event."""

    def receive(self, event, now):
        older = self._state.persist()
        effects = super().receive(event, now)
        has_written = any(isinstance(effect, Persist) for effect in effects)
        return [*effects, older] if has_written else effects


@pytest.mark.parametrize(
    ("lighthouse", "result"), [(LighthouseMachine, "ok"), (WritesAnOlderRecordLast, "I10 the")]
)
def test_the_record_of_a_takeover_is_not_replaced_by_an_older_one(lighthouse, result):
    outcome = World(1629, groups=8, has_relays=False, steps=12, lighthouse_type=lighthouse).run()
    assert result in outcome.result, outcome


class IgnoresALostProposal(LighthouseMachine):
    """G12 without the round: a member waits in a quorum that the lighthouse does not know."""

    def _is_lost_proposal(self, quorum_id):
        return False


@pytest.mark.parametrize(
    ("lighthouse", "result"), [(LighthouseMachine, "ok"), (IgnoresALostProposal, "STUCK")]
)
def test_the_job_continues_when_a_lost_proposal_is_adopted_after_a_takeover(lighthouse, result):
    outcome = World(5727, groups=4, has_relays=False, steps=12, lighthouse_type=lighthouse).run()
    assert outcome.result.startswith(result), outcome


def test_a_lighthouse_that_lost_its_journal_continues_from_the_quorum_of_those_that_train() -> None:
    for seed in range(8):
        world = World(seed, groups=3, steps=6, faults=Faults(), climate=LAN)
        outcome = world.run()
        assert outcome.result == "ok", str(outcome)
        node = world.lighthouse
        node.crash()
        node.disk, node.config = (
            None,
            dataclasses.replace(node.config, record_id="another", history="another"),
        )
        node.logs.clear()
        node.start()
        newest = max(process.replica.step for process in world.living())
        world.start_process("g9")
        world._run_until(lambda: False, world.now + 8.0)
        told = [log.event for log in node.logs]
        assert told.index("stranger refused") < told.index("job taken over")
        assert not {"job founded", "member evicted", "member failed"} & set(told)
        assert min(process.replica.step for process in world.living()) > newest + 10, (
            "the newcomer is among them"
        )


def test_a_drain_that_the_operator_asked_for_outlives_the_lighthouse() -> None:
    asked = at("VoteEnded", "drain_group", "g1", nth=7)
    died = at("lighthouse:Persisted", "lighthouse", nth=4, seconds=0.01)  # of who is leaving
    for seed in range(8):
        world = World(seed, groups=3, steps=6, faults=Faults(), triggers=(asked, died), climate=LAN)
        outcome = world.run()
        assert outcome.result == "ok", str(outcome)
        assert "lighthouse" in outcome.faults
        assert world.processes["g1"].replica.departure.has_left, "it was proposed back in"


def test_a_group_whose_link_is_down_is_not_evicted_from_a_job_that_all_others_leave() -> None:
    disconnects = at("VoteEnded", "link", by="g1", nth=4, seconds=1.0)
    left = at("VoteEnded", "leave", by="g0", nth=4)
    for seed in range(8):
        world = World(
            seed, groups=2, steps=6, faults=Faults(), triggers=(disconnects, left), climate=LAN
        )
        outcome = world.run()
        assert outcome.result in ("ok", "short"), str(outcome)
        assert "job ended" not in [log.event for log in world.lighthouse.logs]
        assert world.processes["g1"].replica.lineage is not None


class WritesWhenDeposed(LighthouseNode):
    keeps_its_disk = True


def test_a_lighthouse_that_leads_no_longer_decides_nothing() -> None:
    """It keeps links, and its memory, for a while; but its journal has another writer."""
    faults = Faults(kill=2, join=1, error=1, lighthouse_deposed=2)

    def outcomes(node_type: type[LighthouseNode]) -> list[Outcome]:
        worlds = (
            World(
                seed, groups=3, steps=8, faults=faults, climate=LAN, lighthouse_node_type=node_type
            )
            for seed in range(20)
        )
        return [world.run() for world in worlds]

    assert [str(outcome) for outcome in outcomes(LighthouseNode) if not outcome.is_ok] == []
    results = [outcome.result for outcome in outcomes(WritesWhenDeposed)]
    assert "has begun" in "".join(results), "two that write one journal are caught"
