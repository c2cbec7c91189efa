"""Whole jobs on emulated GPUs. Each is checked as it ends: see `Job.__exit__`."""

import signal
from pathlib import Path

import pytest

from tests.gpu import EMULATED
from tests.gpu.jobs import DEADLINE_S, Job
from tests.support.processes import Spawner

pytestmark = EMULATED

# The host reads both right after its wait for the reductions, while the GPU is idle.
FLAGS = "reduction_log.py: read_flags"
HEADER = "header.py: read"


@pytest.mark.parametrize(
    ("model", "ranks", "expected"),
    [
        ("plain", 1, [FLAGS, HEADER]),
        ("clipped", 1, [FLAGS, HEADER]),
        ("buffers", 1, [FLAGS, HEADER]),
        # The step header cannot ride on such small floats. It travels between the hosts.
        ("bfloat16", 1, [FLAGS]),
        ("buffers", 2, [FLAGS, HEADER]),
    ],
)
def test_in_a_steady_step_the_host_blocks_only_for_the_result_of_the_backward_pass(
    spawn: Spawner, tmp_path: Path, model: str, ranks: int, expected: list[str]
) -> None:
    with Job(spawn, tmp_path, model, groups=2, ranks=ranks) as job:
        job.until_whole(steps=20)
    assert [report.waits for report in job.reports[-10:]] == [expected] * 10
    # Not even the first step of a quorum has had connections to make between the groups.
    assert ranks > 1 or not any(report.connections for report in job.reports)


def test_no_step_is_lost_wherever_in_it_a_group_is_killed(spawn: Spawner, tmp_path: Path) -> None:
    kills = 8
    with Job(spawn, tmp_path, "buffers", groups=3) as job:
        job.until_whole()
        for number in range(kills):
            job.kill(group=number % 3, share_of_step=number / kills)
            job.until_whole()


@pytest.mark.parametrize(("model", "ranks"), [("buffers", 1), ("buffers", 2), ("fsdp", 2)])
def test_a_group_that_rejoins_catches_up(
    spawn: Spawner, tmp_path: Path, model: str, ranks: int
) -> None:
    with Job(spawn, tmp_path, model, groups=2, ranks=ranks, EVERSTEP_JOIN="run_along") as job:
        job.until_whole()
        job.kill(group=1)
        job.until_whole()
    assert job.was_learner


@pytest.mark.parametrize("join", ["wait", "run_along"])
def test_a_kill_and_the_rejoin_of_a_cold_group_cost_two_communicators(spawn, tmp_path, join):
    with Job(spawn, tmp_path, "plain", groups=3, COLD_S="3", EVERSTEP_JOIN=join) as job:
        job.until_whole()
        job.kill(group=2)
        job.until_whole()
    made = [report.communicators for report in job.reports if report.group == 0]
    assert made[-1] - made[0] == 2


def test_a_compiled_model_trains_through_a_kill_and_the_rejoin(spawn, tmp_path):
    with Job(spawn, tmp_path, "compiled", groups=2) as job:
        job.until_whole()
        job.kill(group=1)
        job.until_whole()
        # The other group does not wait while this one compiles (rule G9).
        job.excuse(group=1)


@pytest.mark.parametrize("model", ["plain", "fsdp"])
def test_groups_of_two_ranks_train_through_the_death_and_the_rejoin_of_each(
    spawn: Spawner, tmp_path: Path, model: str
) -> None:
    with Job(spawn, tmp_path, model, groups=2, ranks=2) as job:
        job.until_whole()
        job.kill(group=1, rank=1)
        job.until_whole()
        job.kill(group=0, rank=0)
        job.until_whole()
    if model == "plain":
        assert len({(r.step, r.digest) for r in job.reports}) == len({r.step for r in job.reports})


def test_sharded_groups_train_on_after_torchs_watchdog_has_met_an_error(
    spawn: Spawner, tmp_path: Path
) -> None:
    with Job(spawn, tmp_path, "fsdp", groups=2, ranks=2) as job:
        job.until_whole()
        job.order(group=0, rank=0, order="break")
        broken_at = job.reports[-1].at
        job.until(lambda report: report.at > broken_at + 20.0)
        job.until_whole()


def test_a_signal_makes_the_last_holder_save_while_its_backward_pass_waits(spawn, tmp_path):
    """On a GPU the main thread is inside of torch then, and Python runs no signal handler."""
    job = Job(spawn, tmp_path, "plain", groups=2, CHECKPOINTS="1")
    job.until_whole()
    job.order(group=1, rank=0, order="hang")
    job.agent.expect_line("hangs", DEADLINE_S)
    job.agent.kill(signal.SIGTERM)
    job.until_logged("this group must leave, and may be the last that has the state")
    job.until_logged("saved step")
    job.agent.kill(signal.SIGKILL)
    job.agent.wait(DEADLINE_S)
    assert any(tmp_path.glob("checkpoints/step-*/.metadata"))
