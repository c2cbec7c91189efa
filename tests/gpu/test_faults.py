"""Jobs in which a GPU or its NCCL goes wrong. Each is checked as it ends: see `Job.__exit__`."""

import re
import signal

import pytest

from everstep.core.status.stragglers import WINDOW_S
from tests.gpu import EMULATED
from tests.gpu.jobs import DEADLINE_S, ROOT, Job
from tests.support.kit.agents import start_agent
from tests.support.waiting import wait_until

pytestmark = EMULATED


def test_no_group_commits_what_another_groups_abort_has_left_in_its_reduction(spawn, tmp_path):
    with Job(spawn, tmp_path, "plain", groups=3) as job:
        job.until_whole()
        for number in range(6):
            # This group aborts, while the kernels of the others are waiting for it.
            job.order(group=number % 3, rank=0, order="lose-packets")
            job.until_printed("loses packets")
            job.until_whole()
    assert any(report.spoiled_kernels for report in job.reports)


@pytest.mark.parametrize(
    ("model", "ranks", "launches"),
    [("plain", 1, 0), ("bfloat16", 1, 0), ("plain", 1, 3000), ("fsdp", 2, 0), ("plain", 2, 0)],
    ids=["the host runs ahead", "16 bits", "the queue is full", "sharded", "copies"],
)
def test_the_others_continue_without_a_group_whose_gpu_hangs(
    spawn, tmp_path, model, ranks, launches
):
    with Job(
        spawn, tmp_path, model, groups=2, ranks=ranks, EVERSTEP_STUCK_KILL_TIMEOUT="15"
    ) as job:
        job.until_whole(steps=20)
        job.doom(group=1, rank=ranks - 1, order=f"hang-gpu {launches}")
        job.until(lambda report: report.group == 0 and report.participants == 1)
        assert "group 1" in job.why()
        job.until_whole()


@pytest.mark.parametrize("copy", ["checkpoint", "return"])
def test_the_others_continue_without_a_gpu_that_hangs_before_its_state_is_copied(
    spawn, tmp_path, copy
):
    script = [str(ROOT / "tests/gpu/hung_copy_script.py"), str(tmp_path), copy]
    options = ["--replica-groups", "2", "--max-restarts", "1", "--no-standby"]
    agent = start_agent(spawn, tmp_path, *options, *script, as_typed=True, EVERSTEP_JOIN="wait")
    try:
        agent.expect_line("trains on", DEADLINE_S)
    finally:
        agent.kill(signal.SIGTERM)
        agent.wait(DEADLINE_S)


def test_a_slow_gpu_is_named(spawn, tmp_path):
    with Job(spawn, tmp_path, "plain", groups=3) as job:
        job.until_whole()
        job.order(group=2, rank=0, order="slow-gpu 0.5")
        ordered_at = job.reports[-1].at
        job.until(lambda report: report.at > ordered_at + WINDOW_S)
        wait_until(lambda: "it computes for" in job.why(), DEADLINE_S, every_s=5.0)
        assert re.search(r"group 2\b.*it computes for", job.why())


def test_a_kill_costs_no_step_though_torchs_cache_holds_all_free_memory(spawn, tmp_path):
    with Job(spawn, tmp_path, "plain", groups=3) as job:
        job.until_whole()
        job.order(group=0, rank=0, order="fill-cache")
        job.until_whole()
        job.kill(group=2)
        job.until_whole()
        job.until_logged("NCCL could not connect")


def test_a_group_whose_gpu_fails_ends_and_rejoins_as_a_new_process(spawn, tmp_path):
    with Job(spawn, tmp_path, "plain", groups=2) as job:
        job.until_whole()
        job.doom(group=1, rank=0, order="fail-gpu")
        job.until_whole()
        job.until_logged("illegal memory access")


@pytest.mark.parametrize("is_restarted", [True, False], ids=["a joiner", "a member"])
def test_a_group_whose_nccl_cannot_connect_stays_out_until_it_is_fixed(
    spawn, tmp_path, is_restarted
):
    with Job(spawn, tmp_path, "plain", groups=3) as job:
        job.until_whole()
        job.take_network_down(group=2)
        if is_restarted:
            job.kill(group=2)
        else:
            job.order(group=2, rank=0, order="break")
            job.excuse(group=2)
        wait_until(lambda: "may rejoin 20 s after" in job.why(), DEADLINE_S, every_s=1.0)
        why = job.why()
        # torch 2.16 passes on only the kind of NCCL's error.
        assert re.search("No device found|unhandled system error", why)
        assert "The job is healthy" not in why
        job.take_network_down(group=2, is_down=False)
        job.until(lambda report: report.participants == 2)
        job.until_whole()
    assert 0 < job.agent.stderr_path.read_text().count("NCCL could not connect") < 8
