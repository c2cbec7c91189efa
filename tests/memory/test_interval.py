"""The default interval grows with the time between a job's failures."""

import contextlib

import pytest

from everstep.core.memory.choice import Situation, Stored, choose
from everstep.core.memory.history import Holdings
from everstep.core.memory.interval import SaveCost, interval_s
from everstep.core.memory.messages import EndAttempt, GetHoldings, Stopped
from everstep.core.memory.uptime import Uptime, UptimeCounter
from everstep.memory.saving.memory_schedule import MemorySchedule
from tests.memory.agents import Agent

HOUR_S = 3600
DAY_S = 24 * HOUR_S


@pytest.mark.parametrize(
    ("cost", "uptime", "expected_s"),
    [
        pytest.param(SaveCost(0.4), Uptime(600), 50, id="short"),
        pytest.param(SaveCost(0.4), Uptime(DAY_S), 263, id="a-day"),
        pytest.param(SaveCost(0.4), Uptime(DAY_S, failures=3), 131, id="some-failures"),
        pytest.param(SaveCost(0.4), Uptime(DAY_S, failures=200), 50, id="many-failures"),
        pytest.param(SaveCost(0.4), Uptime(30 * DAY_S), 300, id="a-month"),
        pytest.param(SaveCost(0.4, step_s=60), Uptime(DAY_S), 240, id="long-steps"),
        pytest.param(SaveCost(30), Uptime(30 * DAY_S), 600, id="long-pauses"),
    ],
)
def test_the_interval_grows_within_its_limits(cost, uptime, expected_s):
    assert interval_s(cost, uptime.between_failures_s()) == pytest.approx(expected_s, abs=1)


def test_a_job_pays_under_two_per_mille_after_a_day_without_a_failure():
    schedule = MemorySchedule(every_steps=None, uptime=Uptime(DAY_S))
    schedule.note_save(1, is_copied=True)
    schedule.note_cost(1, SaveCost(0.4))
    assert 0.0015 < 0.4 / schedule.remaining_s() < 0.002
    assert Uptime(HOUR_S, failures=1).between_failures_s(further_s=3 * HOUR_S) == 2 * HOUR_S


def test_neither_a_repair_nor_a_later_stage_changes_the_count():
    counter = UptimeCounter()
    counter.note_training(Uptime(), now=0)
    counter.note_training(counter.read(now=50), now=60)
    counter.note_end(now=100)
    # These workers have failed before their training.
    counter.note_end(now=200)
    counter.note_training(counter.read(now=HOUR_S), now=HOUR_S)
    assert counter.read(now=HOUR_S + 20) == Uptime(120, failures=1)


def test_a_spare_learns_the_count_in_which_only_unplanned_restarts_are():
    def begin(*agents):
        holdings = [it.client.ask(GetHoldings(), Holdings) for it in agents]
        uptime = choose(holdings, Situation(world_size=len(agents)), Stored()).uptime
        for it in agents:
            it.begin(uptime=uptime)
        return uptime

    with contextlib.closing(Agent()) as first, contextlib.closing(Agent()) as spare:
        first.begin(uptime=Uptime(DAY_S))
        first.restart()
        assert begin(first, spare).failures == 1
        spare.server.note_operator()
        spare.restart()
        assert begin(spare).failures == 1
        spare.client.tell(Stopped(5))
        spare.restart()
        assert begin(spare).failures == 1
        # Two ranks report the failure of an `es.restartable` function.
        spare.client.tell(EndAttempt(0))
        spare.client.tell(EndAttempt(1))
        uptime = begin(spare)
        assert uptime.failures == 2
        assert uptime.running_s > DAY_S


def test_the_workers_of_a_restart_schedule_their_saves_with_the_count(job):
    source = """
        t = Tiny(every_steps=None)
        for step in t.memory.steps(3):
            t.train_at_once()
            if once("death"):
                die()
            uptime = t.memory._session.saver.schedule._uptime
        say("count", uptime.failures, uptime.running_s > 0)
    """
    assert job(source, options="--max-restarts 1").wait().said("count") == ["1 True"]
