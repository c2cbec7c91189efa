"""What restarts cost a job with steps of a minute, from its agents' reports."""

import pytest
from msgspec.structs import replace

from everstep.core.node_reports import AttemptReport
from everstep.core.status.attempts import Attempts
from everstep.core.status.restarts import goodput_entries


def attempt(name, startup_s, steps, **more):
    times = {"first_step_s": startup_s + 60, "last_step_s": startup_s + 60 * steps} if steps else {}
    return AttemptReport(round=name, steps=steps, has_checkpointer=True, **times | more)


# The first attempt makes 100 steps, hangs for ten minutes, and takes 30 s to stop.
HUNG = attempt("a", 600, 100, ended_s=7200, exited_s=7230)


def figures(launches, now, *, is_down=False, attempts=None):
    attempts = attempts or Attempts()
    for launched_at, report in launches.items():
        attempts.record_report(replace(report, age_s=now - launched_at), now)
    return goodput_entries(attempts.status(now, now), is_down=is_down, has_failed=False)


@pytest.mark.parametrize("order", [list, reversed])
def test_the_phases_and_the_kept_steps_add_up_to_the_jobs_time(order):
    launches = {0: HUNG, 10_830: attempt("b", 640, 50, restore_s=40, loader_s=15, repeated=4)}
    found = figures(dict(order(launches.items())), 14_480)
    assert found["cost_s"] == {
        "detection": 540,
        "shutdown": 30,
        "waiting": 3600,
        "setup": 600,
        "restore": 25,
        "loader": 15,
        "repeated": 5 * 60,
    }
    assert found["wall_s"] - found["lost_s"] == 146 * 60
    assert not found["is_goodput_upper_bound"]


def test_time_is_lost_while_the_job_waits_or_sets_up():
    assert figures({0: HUNG}, 8230, is_down=True)["cost_s"]["waiting"] == 1000
    found = figures({0: HUNG, 8230: attempt("b", 0, 0)}, 8530, is_down=True)
    assert (found["cost_s"]["setup"], found["wall_s"] - found["lost_s"]) == (300, 6000)


def test_steps_are_lost_once_however_many_attempts_a_resume_goes_back():
    launches = {
        0: HUNG,
        8000: attempt("b", 0, 0, repeated=4, ended_s=100, exited_s=100),
        9000: attempt("c", 600, 10, repeated=4, ended_s=1200, exited_s=1200),
        11_000: attempt("d", 600, 5, repeated=36),
    }
    found = figures(launches, 11_900)
    assert found["wall_s"] - found["lost_s"] == (70 + 5) * 60


def test_a_validation_is_lost_only_if_it_is_repeated():
    for repeated, lost_s in ((2, 120), (6, 360 + 1000)):
        attempts = Attempts()
        for steps in range(1, 21):
            now = 60 * steps + 1000 * (steps > 15)
            attempts.record_report(attempt("a", 0, steps, last_step_s=now, age_s=now), now)
        resumed = {now: attempt("b", 0, 9, repeated=repeated)}
        assert figures(resumed, 3000, attempts=attempts)["lost_s"] == lost_s


def test_the_goodput_is_an_upper_bound_after_the_scripts_own_resume():
    assert figures({0: HUNG, 8000: attempt("b", 600, 5)}, 9000)["is_goodput_upper_bound"]
