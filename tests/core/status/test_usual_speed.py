"""The usual speed does not follow a slowdown, and a lasting slowdown sends one alert."""

import itertools
import random

import pytest

from everstep.core.messages import Heartbeat
from everstep.core.status import stall_descriptions
from everstep.core.status.alarms import HOUR_S, Alarms, Ask
from everstep.core.status.explanation import headline, of_job
from everstep.core.status.training_stats import TrainingStats
from tests.core.status.world import World

ASK_EVERY_S = 120


class TimedWorld(World):
    """A job on two nodes whose steps take a given time, and whose agent asks for alarms."""

    def __init__(self, **ask):
        super().__init__()
        self._alarms = Alarms()
        self._ask = Ask(receiver="chat", **ask)
        self._asked_at = 0.0
        self.launch(2)

    def run(self, seconds, step_s):
        """Return the titles of that time's alarms. `step_s` is a number, or yields numbers."""
        durations = itertools.repeat(step_s) if isinstance(step_s, int) else step_s
        titles = []
        until = self.now + seconds
        while self.now < until:
            self.now += next(durations)
            self.steps += 1
            self.report(last_step_s=self.now - self.launched_at)
            if self.now >= self._asked_at + ASK_EVERY_S:
                self._asked_at = self.now
                titles += [it.title for it in self._alarms.answer(self._ask, self.shown).alarms]
        return titles


@pytest.mark.parametrize(
    ("fast_s", "step_s"),
    [(1800, 5), pytest.param(60, 5, marks=pytest.mark.soak(release=True)), (3 * HOUR_S, 60)],
)
def test_a_lasting_slowdown_sends_one_alert_and_is_accepted_after_six_hours(fast_s, step_s):
    job = TimedWorld()
    assert job.run(fast_s, step_s) == []
    assert job.run(5.9 * HOUR_S, 3 * step_s) == ["the job has become slower"]
    shown = job.shown
    assert shown["headline"].startswith("DEGRADED: 33 % of the usual speed")
    assert shown["usual_steps_per_s"] == pytest.approx(1 / step_s, rel=0.01)
    assert "`everstep stragglers --job night`" in of_job(shown, "")

    assert job.run(2 * HOUR_S, 3 * step_s) == ["the job no longer counts as slower than usual"]
    shown = job.shown
    assert not shown["is_degraded"]
    assert shown["usual_steps_per_s"] == pytest.approx(1 / step_s / 3, rel=0.01)
    assert f", formerly {1 / step_s:.3g})" in headline(shown)

    assert job.run(HOUR_S, step_s) == []
    assert "formerly" not in headline(job.shown)


def test_a_slowdown_that_creeps_in_is_found_too():
    job = TimedWorld()
    assert job.run(5 * HOUR_S, (5 + n / 300 for n in itertools.count())) == [
        "the job has become slower"
    ]


def test_a_slowdown_outlasts_a_restart_and_ends_when_the_speed_is_back():
    job = TimedWorld()
    job.run(1800, 5)
    assert len(job.run(1800, 15)) == 1
    job.launch(2)
    assert job.run(1800, 15) == []
    assert job.run(2 * HOUR_S, 5) == ["the job no longer counts as slower than usual"]


@pytest.mark.parametrize("step_s", [2, 15])
@pytest.mark.parametrize(("nodes", "stage"), [(4, ""), (1, ""), (2, "long sequences")])
def test_a_resize_or_a_new_stage_has_a_usual_speed_of_its_own(nodes, stage, step_s):
    job = TimedWorld()
    job.run(HOUR_S, 5)
    job.launch(nodes, name=stage)
    assert job.run(60, step_s) == []
    assert "usual speed" not in job.shown["headline"]
    assert job.run(HOUR_S, step_s) == []
    assert job.shown["usual_steps_per_s"] == pytest.approx(1 / step_s, rel=0.01)

    job.launch(2)
    job.run(60, 15)
    assert job.shown["usual_steps_per_s"] == 0.2


@pytest.mark.parametrize("step_s", [5, 60])
def test_uneven_steps_validations_and_short_dips_send_nothing(step_s):
    chance = random.Random(0)
    epoch = [*[step_s] * 300, 500, *[step_s] * 100, *[3 * step_s] * 3, *[step_s / 3] * 3]
    steps = (it * chance.uniform(0.7, 1.3) for it in itertools.cycle(epoch))
    assert TimedWorld().run(3000 * step_s, steps) == []


@pytest.mark.parametrize(("goodput_min", "alerts"), [(0.0, 0), (0.3, 0), (0.4, 1)])
def test_notify_goodput_lowers_the_limit_for_the_alert(goodput_min, alerts):
    job = TimedWorld(goodput_min=goodput_min)
    job.run(1800, 5)
    assert len(job.run(2 * HOUR_S, 15)) == alerts


def test_replica_groups_keep_their_usual_speed_too_and_slow_steps_are_no_stalls():
    stats = TrainingStats()
    times = list(itertools.accumulate([2] * 500 + [30] * 300))
    for step, now in enumerate(times):
        stats.record_heartbeat(Heartbeat(step=step), now, groups=4)
    pace = stats.status(times[-1] + 29)
    assert pace["usual_steps_per_s"] == 0.5
    assert pace["slowdown"]["steps_per_s"] == pytest.approx(1 / 30, rel=0.01)
    assert not stall_descriptions.of_members({"pace": pace})
