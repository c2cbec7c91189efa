"""What the status, the alerts and the log say of a restart in a job without replica groups."""

import itertools
import signal

import pytest

from everstep.core.status.explanation import of_job
from everstep.errors import ConfigError
from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import ask, job_status
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.memory.tiny_jobs import TinyJob, joining
from tests.support.kit.agents import stderr_of
from tests.support.kit.restarting_job import DEADLINE_S, FIRST_STEP, RestartingJob
from tests.support.waiting import wait_until
from tests.support.webhook import webhook


@pytest.fixture
def lighthouse():
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as running:
        yield running


@pytest.mark.soak(release=True)
def test_a_job_is_back_at_its_first_step_and_its_cost_agrees_with_the_scripts_clock(
    spawn, tmp_path, lighthouse
):
    with webhook() as hook, RestartingJob(spawn, tmp_path, lighthouse, "memory") as job:
        job.add_node(f"--notify={hook.url}")
        job.summary_when(lambda it: it["memory"] and (it["memory"]["step"] or 0) >= FIRST_STEP + 10)
        with job.held_in_setup():
            wait_until(lambda: hook.posts, DEADLINE_S)
            down = job.summary_when(lambda it: it["cost_s"]["setup"] > 3)
        job.summary_when(lambda it: it["step"] > down["step"])
    end = job.summary_when(lambda it: it["ending"])

    assert (down["mode"], down["steps_per_s"]) == ("memory-checkpoints", 0)
    for text in (of_job(down, ""), hook.posts[0]["text"]):
        assert f"RESTARTING  step {down['step']:,}\n" in text
        assert not any(words in text for words in ("healthy", "back after", "group"))
    lines = (job.folder / "times").read_text().splitlines()
    times = [tuple(map(float, line.split())) for line in lines]
    wall_s = times[-1][2] - times[0][1]
    before, after = next(it for it in itertools.pairwise(times) if it[1][0] <= it[0][0])
    lost_s = after[1] - next(began_at for step, began_at, _ in times if step == after[0])
    (incident,) = end["incidents"]
    assert down["step"] == before[0]
    assert incident["back_after_s"] == pytest.approx(after[2] - before[2], rel=0.1)
    assert sum(incident["cost_s"].values()) == pytest.approx(lost_s, rel=0.1)
    assert end["goodput"] == pytest.approx(1 - lost_s / wall_s, rel=0.1)
    assert ", 1 failure, goodput " in stderr_of(job.agents[0])
    assert f"checkpoint of step {after[0] - 1:,.0f};" in stderr_of(job.agents[0])


SLOW_LOADER = """
    t = Tiny()
    loader = torch.utils.data.DataLoader(
        range(9), num_workers=1, multiprocessing_context="fork", worker_init_fn=lambda _: time.sleep(1)
    )
    for index, _ in t.memory.enumerate(loader):
        t.train()
        if index == 5 and once("kill"):
            os.kill(os.getpid(), signal.SIGKILL)
"""


def test_the_loaders_start_is_a_phase_of_its_own(spawn, tmp_path, lighthouse):
    options = f"--no-standby --max-restarts 1 {joining(lighthouse)}"
    TinyJob(spawn, tmp_path, SLOW_LOADER, options=options).wait()

    cost_s = job_status(target(lighthouse=lighthouse.url))["summary"]["cost_s"]
    assert cost_s["loader"] >= 1


@pytest.mark.soak
def test_an_unchanged_script_gets_only_the_figures_that_are_known(spawn, tmp_path, lighthouse):
    with RestartingJob(spawn, tmp_path, lighthouse) as job:
        job.add_node()
        assert job.summary_when(lambda it: it["step"] > 5)["mode"] == "restarts"
        for request in ("drain", "kill", "restart"):
            with pytest.raises(ConfigError, match="has no replica groups"):
                ask(job.target, request, group="0")
        with job.held_in_setup():
            held_s = job.summary_when(bool)["step_s_ago"]
            down = job.summary_when(lambda it: it["step_s_ago"] > held_s + 2)
        back = job.summary_when(lambda it: it["steps_per_s"])
    assert down["headline"] == "RESTARTING"
    assert all(it in of_job(back, "") for it in ("since the restart", "goodput at most"))


@pytest.mark.soak
@pytest.mark.parametrize("is_ordered", [False, True])
def test_a_stop_with_a_directory_is_no_failure(spawn, tmp_path, lighthouse, is_ordered):
    with RestartingJob(spawn, tmp_path, lighthouse, "memory", "directory") as job:
        job.add_node("--nnodes=2")
        job.add_node("--nnodes=2")
        job.summary_when(lambda it: it["saved_s_ago"] is not None)
        if is_ordered:
            ask(job.target, "stop")
        for agent in () if is_ordered else job.agents:
            agent.kill(signal.SIGTERM)
        for agent in job.agents:
            agent.wait(DEADLINE_S)
    end = job.summary_when(lambda it: it["ending"])
    assert (end["headline"], end["incidents"], end["goodput"]) == ("STOPPED", [], 1)
    logs = "".join(map(stderr_of, job.agents))
    assert f"saved step {end['step']:,};" in logs
    assert logs.count("no failure, goodput 100.0%") == 1


@pytest.mark.soak
def test_a_job_that_stops_waiting_for_a_lost_node_blames_no_healthy_worker(
    spawn, tmp_path, lighthouse
):
    with RestartingJob(spawn, tmp_path, lighthouse, "memory") as job:
        for _ in range(2):
            job.add_node("--nnodes=2", "--rdzv-conf=join_timeout=8")
        job.summary_when(lambda it: it["step"])
        with job.held_in_setup():
            job.agents[1].kill(signal.SIGKILL)
            assert job.agents[0].wait(DEADLINE_S) != 0
    end = job.summary_when(lambda it: it["ending"])
    assert end["headline"] == "FAILED"
    assert end["cost_s"]["waiting"] > 7
    assert "SIGTERM" not in stderr_of(job.agents[0]).partition("Root Cause")[2]
