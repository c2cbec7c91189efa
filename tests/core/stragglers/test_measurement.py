"""The ranks are sampled only while somebody asks, and a watched job's finding is a condition."""

import pytest

from everstep.core.status.speed_conditions import SpeedLog
from everstep.core.stragglers.measurement import LEASE_S
from everstep.core.stragglers.messages import Window
from everstep.core.stragglers.windows import SampledStep, summarize
from tests.core.stragglers.simulated_job import MODEL, SimulatedJob


def late_rank(rank, _):
    return {MODEL: 2 if rank == 1 else 1}


def requests_within(job, seconds):
    job.requests.clear()
    for _ in range(seconds):
        job.pass_second()
    return job.requests


def test_nothing_is_sampled_before_or_after_a_measurement():
    job = SimulatedJob(late_rank)
    assert requests_within(job, 60) == []
    assert job.measure().finding.rank == 1
    assert [it.for_s for it in requests_within(job, 60)] == [0.0] * 4


def test_the_sampling_ends_with_an_asker_that_is_killed_and_the_next_one_starts_anew():
    job = SimulatedJob(late_rank)
    job.measure()
    job.measurement.ask("killed", None, job.now)
    asked_at = job.now
    while job.now < asked_at + 60:
        for request in requests_within(job, 1):
            assert not request.for_s or job.now + request.for_s <= asked_at + LEASE_S
    job.work = lambda *_: {MODEL: 1}
    assert job.measure().finding is None


def test_one_asker_does_not_end_the_measurement_of_another():
    job = SimulatedJob(late_rank)
    job.measurement.ask("one", None, job.now)
    job.measurement.ask("other", None, job.now)
    job.measurement.release("one")
    assert all(it.for_s for it in requests_within(job, 5))


@pytest.mark.parametrize("step_s", [0.1, 60])
def test_the_expected_duration_is_about_right_throughout(step_s):
    job = SimulatedJob(lambda *_: {MODEL: step_s}, ranks=2)
    ends = []
    while (answer := job.measurement.ask("me", step_s, job.now)).result is None:
        ends.append(job.now + answer.remaining_s)
        job.pass_second()
    assert ends == pytest.approx([job.now] * len(ends), rel=0.15)


def test_a_watched_finding_outlasts_a_restart_and_clears_only_when_it_is_gone():
    job = SimulatedJob(late_rank)
    assert job.watch(100) == ["late-rank"]
    job.round = "2"
    assert job.watch(100) == []
    job.work = lambda *_: {MODEL: 1}
    assert job.watch(100) == [None]


def test_each_asker_of_a_watched_job_gets_fresh_clocks():
    job = SimulatedJob(lambda *_: {}, ranks=2, gpu=lambda *_: 1, times_gpus=False)
    for _ in range(2):
        job.watch(100)
        while (answer := job.measurement.ask("me", 1.0, job.now)).result is None:
            job.pass_second()
        assert answer.clocks["gpu00"].error == f"at {job.now}"
        job.measurement.release("me")


def test_a_new_stage_is_no_slowdown():
    job = SimulatedJob(lambda *_: {MODEL: 1}, stage="short")
    job.watch(100)
    job.context["stage"] = "long"
    job.work = lambda *_: {MODEL: 3}
    assert job.watch(200) == []


def test_a_finding_is_logged_when_it_opens_and_when_it_clears():
    job = SimulatedJob(late_rank)
    log = SpeedLog()
    lines = []
    for seconds in range(200):
        job.watch(1)
        lines += log.take_lines(None, job.measurement.result, "night run")
        if seconds == 100:
            job.work = lambda *_: {MODEL: 1}
    opened, cleared = lines
    assert opened.is_warning
    assert opened.text.endswith("`everstep nodes exclude gpu00 --job 'night run'`")
    assert cleared == ("no rank holds up the others any more", False)


def test_samples_that_begin_within_a_window_do_not_count():
    samples = [SampledStep(step, step, {MODEL: 1.0}) for step in range(5, 20)]
    assert summarize(Window(4, 12), samples, 0).is_partial
    assert summarize(Window(5, 13), samples, 0).own_ms == (1000,) * 8
