"""Each kind of slowness is named with its cost and its cause, and no innocent rank is."""

import random

import pytest
from msgspec.structs import replace

from everstep.core.stragglers import wording
from everstep.core.stragglers.messages import GpuClock, NodeClocks, RankWindow
from tests.core.stragglers.simulated_job import COLLECTION, LOADER, MODEL, SAVE, SimulatedJob


def said(result):
    finding = result.finding
    first = wording.describe(finding) if finding else wording.about_no_finding(result)
    remedy = [wording.remedy(finding, "exclude it")] if finding else []
    return " ".join([first, *remedy, *wording.limits(result)])


@pytest.mark.parametrize("step_s", [0.05, 1, 60])
def test_a_late_rank_is_named_with_its_node_its_cost_and_its_line(step_s):
    result = SimulatedJob(lambda rank, _: {MODEL: step_s * (1.5 if rank == 5 else 1)}).measure()
    assert result.finding.share == pytest.approx(1 / 3, abs=0.07)
    assert said(result).startswith("rank 5 on gpu02 holds up the others, which wait for")
    assert "It spends that time at train.py:40." in said(result)
    assert said(result).endswith("To replace it, run `exclude it`")


def test_a_loader_that_delivers_in_bursts_is_the_cause_of_its_late_rank():
    def work(rank, step):
        return {MODEL: 1, LOADER: 3 if rank == 2 and step % 4 == 0 else 0}

    text = said(SimulatedJob(work).measure())
    assert text.startswith("rank 2 on gpu01 holds up the others")
    assert "at train.py:31, waiting for its DataLoader. Give the DataLoader more workers" in text


def test_the_slowest_rank_of_a_slow_node_is_named_and_the_others_are_counted():
    text = said(SimulatedJob(lambda rank, _: {MODEL: {6: 1.5, 7: 2}.get(rank, 1)}).measure())
    assert text.startswith("rank 7 on gpu03")
    assert "In all, 2 ranks are late." in text


def test_a_periodic_save_is_extra_work_and_blames_no_machine():
    def work(rank, step):
        return {MODEL: 0.2, SAVE: 1 if rank == 0 and step % 10 == 0 else 0}

    text = said(SimulatedJob(work).measure())
    assert text.startswith("rank 0 has extra work in some steps")
    assert "at train.py:90." in text
    assert "gpu00" not in text
    assert "exclude" not in text


@pytest.mark.parametrize(
    ("place", "says"), [(MODEL, "at train.py:40"), (COLLECTION, "garbage collection. Call gc")]
)
def test_ranks_that_take_turns_are_uneven_work(place, says):
    result = SimulatedJob(lambda rank, step: {SAVE: 0.5, place: int(step % 8 == rank)}).measure()
    assert result.finding.rank is None
    assert 0.3 < result.finding.share < 2 / 3
    assert said(result).startswith("the work is uneven")
    assert says in said(result)


def test_a_slowdown_from_before_the_measurement_is_known_by_the_usual_speed():
    result = SimulatedJob(lambda *_: {MODEL: 1, LOADER: 2}, usual_step_s=1.0).measure()
    assert said(result).startswith(
        "steps take 3.0 times as long as usual. Most or all ranks spend that time at train.py:31"
    )


def test_a_late_rank_that_explains_the_slowdown_is_the_only_finding():
    job = SimulatedJob(lambda rank, _: {MODEL: 3 if rank == 1 else 1}, usual_step_s=1.0)
    assert job.measure().finding.rank == 1


def test_a_slowdown_of_all_names_the_line_that_grew_and_is_accepted_after_six_hours():
    job = SimulatedJob(lambda _, step: {MODEL: 30, SAVE: 20 * (step > 40)}, ranks=2)
    assert job.watch(5 * 3600) == ["all-slower"]
    assert job.measurement.result.finding.place == SAVE
    assert job.watch(3 * 3600) == [None]


def test_a_slowdown_without_a_cause_in_python_says_so():
    job = SimulatedJob(lambda *_: {MODEL: 0.1}, gpu=lambda *_: 2, usual_step_s=1.0)
    result = job.measure()
    assert "No cause shows in Python, so it may be a GPU or the network." in said(result)
    assert result.may_be_gpu


def test_a_slow_gpu_is_named_although_another_ranks_host_is_the_idle_one():
    def work(rank, _):
        return {MODEL: 0.3 if rank == 0 else 0}

    text = said(SimulatedJob(work, ranks=2, gpu=lambda rank, _: 1.0 if rank else 0.2).measure())
    assert text.startswith("rank 1 on gpu00 holds up the others, which wait for 50 % of each step.")
    assert "Its GPU takes 2.0 times as long" in text


def test_a_late_host_explains_its_late_gpu():
    result = SimulatedJob(lambda rank, _: {MODEL: int(rank == 3)}, gpu=lambda *_: 1).measure()
    assert (result.finding.rank, result.finding.place) == (3, MODEL)


def test_gpus_that_take_turns_are_uneven_work():
    result = SimulatedJob(lambda *_: {}, gpu=lambda rank, step: 1 + (step % 8 == rank)).measure()
    assert "They spend that time on the GPU." in said(result)


def test_a_slow_gpu_that_cannot_be_timed_is_admitted_to():
    result = SimulatedJob(lambda *_: {}, gpu=lambda rank, _: 1 + rank, times_gpus=False).measure()
    assert said(result).startswith("no cause was found.")
    assert "cannot tell whether a GPU is slow" in said(result)
    assert result.may_be_gpu


def test_the_stages_of_a_pipeline_are_not_compared():
    job = SimulatedJob(lambda rank, _: {MODEL: 1 + (rank > 5)}, shapes=lambda rank: rank // 2)
    result = job.measure()
    assert result.finding is None
    assert "The ranks hold different parameters" in said(result)


def test_a_healthy_job_is_told_where_its_time_goes():
    result = SimulatedJob(lambda *_: {LOADER: 0.6}, gpu=lambda *_: 0.4).measure()
    assert said(result) == (
        "no rank holds up the others. A step takes 1 s. Most ranks spend 60 % of it at "
        "train.py:31, waiting for the DataLoader."
    )
    assert not result.may_be_gpu


def test_validations_of_all_ranks_and_one_long_save_are_no_finding():
    def work(rank, step):
        return {MODEL: 1, SAVE: 60 * (step % 30 == 0 or (rank, step) == (0, 100))}

    assert SimulatedJob(work).watch(1000) == []


@pytest.mark.parametrize("ranks", [4, pytest.param(64, marks=pytest.mark.soak)])
def test_an_hour_of_noise_blames_no_rank(ranks):
    chance = random.Random(0)

    def work(*_):
        return {MODEL: chance.uniform(0.1, 0.3), SAVE: int(chance.random() < 0.015)}

    assert set(SimulatedJob(work, ranks=ranks).watch(3600)) <= {"uneven-work", None}


def test_ranks_that_cannot_be_sampled_are_counted_and_the_rest_are_compared():
    job = SimulatedJob(lambda rank, _: {MODEL: 2 if rank == 5 else 1})
    job.tampered[0] = lambda _: None
    job.tampered[1] = lambda it: RankWindow(window=it.window, rank=1, why_unsampled="a reason")
    job.tampered[2] = lambda it: RankWindow(window=it.window, rank=2, is_partial=True)
    result = job.measure()
    assert result.finding.rank == 5
    assert said(result).endswith("3 of 8 ranks could not be sampled: a reason.")


def test_a_job_without_any_usable_report_gets_an_answer():
    job = SimulatedJob(lambda *_: {MODEL: 1}, ranks=2)
    job.tampered = {0: lambda it: replace(it, steps=0), 1: lambda it: replace(it, seconds=0.0)}
    assert said(job.measure()).startswith("nothing was measured. 2 of 2 ranks could not be sampled")


def test_the_clocks_of_throttled_nodes_come_first_however_many_nodes_there_are():
    clocks = {f"gpu{n:03}": NodeClocks((GpuClock(0, 1980, 1980),)) for n in range(1000)}
    clocks["gpu500"] = NodeClocks(
        (GpuClock(0, 1980, 1980), GpuClock(1, 705, 1980, ("hw_slowdown",)))
    )
    lines = wording.about_clocks(clocks)
    assert lines[:2] == [
        "gpu500: 1980, 705 of 1980 MHz; GPU 1 is throttled (hw_slowdown)",
        "gpu000: 1980 of 1980 MHz; no GPU is throttled",
    ]
    assert lines[-1] == "and 984 more nodes, which --json lists"
