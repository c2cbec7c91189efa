"""A script on one node resumes from memory, or says why not and behaves as under torchrun."""

import os
import re
import signal
import urllib.request

import pytest

import everstep as es
from everstep.core.status.explanation import headline
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.memory import jobs
from tests.memory.jobs import DEADLINE_S, STEPS, spans, steps_run
from tests.support import proc
from tests.support.kit.agents import stderr_of
from tests.support.open_lighthouse import OPEN_LIGHTHOUSE
from tests.support.waiting import wait_until

SOAK = pytest.mark.soak


def halted_worker(agent, folder, number):
    fault = folder / f"fault{number}"
    wait_until(lambda: (fault.exists() and fault.read_text()) or not agent.is_alive(), DEADLINE_S)
    assert agent.is_alive(), agent.output()
    return int(fault.read_text())


@pytest.mark.parametrize("how", [[], pytest.param(["--fsdp"], marks=SOAK)], ids=["ddp", "fsdp"])
def test_failures_in_a_step_in_a_save_and_after_the_loop_change_no_result(spawn, tmp_path, how):
    agent = jobs.run(spawn, tmp_path, "0:12:kill", "1:save18:kill", "0:export:raise", *how)

    log = stderr_of(agent)
    assert re.findall(r"resuming from the in-memory checkpoint of step (\d+)", log) == [
        *("9", "15", "21")
    ]
    assert "step 9; 2 steps are repeated" in log
    compared = "the learning rates, the loop's integer variables, the batch, "
    compared += "the gradients' norms, the weights' norms. That is a check of this one step\n"
    assert log.count(f"matches its first execution in {compared}") == 3
    jobs.assert_same_as_under_torchrun(spawn, tmp_path, *how)


def test_a_checkpoint_that_makes_the_script_raise_is_dropped_at_no_cost_in_restarts(
    spawn, tmp_path
):
    agent = jobs.run(spawn, tmp_path, "0:11:poison", ranks=1, restarts=1)

    assert steps_run(agent) == spans((1, 16), (16, 16), (16, 16), (9, STEPS))
    assert re.search(
        r"resumes from its own checkpoint.*ValueError: the loss is NaN", stderr_of(agent)
    )


@SOAK
def test_a_kill_after_a_resume_keeps_the_checkpoint_and_uses_up_a_restart(spawn, tmp_path):
    agent = jobs.run(spawn, tmp_path, "1:12:kill", "1:11:kill", "1:12:kill", restarts=2, code=93)

    assert stderr_of(agent).count("resuming from the in-memory checkpoint of step 9") == 2


def test_a_different_learning_rate_is_named_and_the_script_resumes_by_itself(spawn, tmp_path):
    agent = jobs.run(spawn, tmp_path, "0:12:kill", "--forget=scheduler", ranks=1, restarts=1)

    log = stderr_of(agent)
    assert "the learning rate is 0.001 instead of 0.000909090909 in group 0 of 'optimizer'" in log
    assert steps_run(agent) == spans((1, 11), (10, 10), (9, STEPS))


@SOAK
def test_a_lighthouse_with_notify_reports_forgotten_state(spawn, tmp_path):
    alerts = tmp_path / "alerts"
    alerts.touch()
    command = [*OPEN_LIGHTHOUSE, "--port", "0", "--notify", f"cat >> {alerts}"]
    url = spawn(command, until_teardown=True).expect_line("listening").split()[-1]
    options = ("--lighthouse", url, "--rdzv-id", "default")
    agent = jobs.start(
        spawn, tmp_path, "0:12:kill", "0:20:halt", "--forget=counter", ranks=1, options=options
    )
    halted_worker(agent, tmp_path, 1)

    wait_until(lambda: "`counter` is 1 instead of" in alerts.read_text(), 40)
    agent.kill(signal.SIGTERM)
    agent.wait(DEADLINE_S)


def test_status_metrics_and_notifications_show_the_checkpoint_and_forgotten_state(spawn, tmp_path):
    alerts = tmp_path / "alerts"
    alerts.touch()
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as lighthouse:
        options = (
            "--lighthouse",
            lighthouse.url,
            "--rdzv-id",
            "default",
            "--notify",
            f"cat >> {alerts}",
        )
        faults = ("0:12:kill", "0:13:kill", "0:20:halt")
        agent = jobs.start(spawn, tmp_path, *faults, "--forget=counter", ranks=1, options=options)
        halted_worker(agent, tmp_path, 2)
        target = LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="default"))

        def status():
            return headline(job_status(target)["summary"])

        wanted = r"(?s)step 19\b.*in-memory checkpoint of step 18, .* ago"
        wait_until(lambda: re.search(wanted, status()), DEADLINE_S)
        assert "steps repeated after each failure: 2, 0" in status()
        # The second kill came before the step's first execution was over.
        assert "`counter` is 1 instead of 4" in status()
        wait_until(lambda: "`counter` is 1 instead of 10" in alerts.read_text(), DEADLINE_S)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{lighthouse.url}/metrics") as answer:
            metrics = answer.read().decode()
        assert re.search(r"everstep_repeated_steps_total\{.*\} 2\.0\n", metrics)
        assert re.search(r"everstep_seconds_since_memory_checkpoint\{.*\} \d", metrics)
        agent.kill(signal.SIGTERM)
        agent.wait(DEADLINE_S)


def test_a_node_holds_equal_state_twice_at_most_and_leaves_nothing_when_killed(spawn, tmp_path):
    agent = jobs.start(spawn, tmp_path, "0:20:halt", "--ballast-mib=16")
    halted_worker(agent, tmp_path, 0)

    # The model and the optimizer have 1 MiB.
    assert 16 < jobs.checkpoint_mib(agent) < 2 * 17.5
    assert all(file.stat().st_nlink == 0 for file in jobs.checkpoint_files(agent))
    family = proc.descendants(agent.pid)
    agent.kill()
    wait_until(lambda: not any(map(proc.is_same_alive, family)), DEADLINE_S)


@SOAK
def test_a_damaged_checkpoint_is_not_used(spawn, tmp_path):
    agent = jobs.start(spawn, tmp_path, "0:12:halt", ranks=1)
    worker = halted_worker(agent, tmp_path, 0)
    for path in jobs.checkpoint_files(agent):
        with path.open("r+b") as file:
            file.write(b"flipped bits")
    os.kill(worker, signal.SIGKILL)

    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert re.search("resumes from its own checkpoint.*its checksum is wrong", stderr_of(agent))
    assert steps_run(agent) == spans((1, 11), (9, STEPS))


@SOAK
def test_a_second_stage_resumes_after_the_end_of_the_first(spawn, tmp_path):
    agent = jobs.run(spawn, tmp_path, "0:30:kill", "--second-stage=named")

    assert steps_run(agent) == spans((1, 29), (28, 32))
    jobs.assert_same_as_under_torchrun(spawn, tmp_path, "--second-stage=named")


@SOAK
def test_a_second_training_loop_of_one_checkpointer_is_resumed_like_a_named_one(spawn, tmp_path):
    agent = jobs.run(spawn, tmp_path, "0:30:kill", "--second-stage=same", ranks=1)

    assert "loop-2: resuming from the in-memory checkpoint of step 3" in stderr_of(agent)
    assert steps_run(agent) == spans((1, 29), (28, 32))


@pytest.mark.extra
def test_a_job_whose_cgroup_is_too_small_says_how_much_it_needs_and_trains(
    spawn, tmp_path, limited_memory
):
    words = ["run", "--no-standby", jobs.SCRIPT, str(tmp_path), "--ballast-mib=768"]
    variables = {"PYTHONPATH": str(jobs.ROOT), "TMPDIR": str(tmp_path)}
    agent = spawn([*limited_memory(2048), "-m", "everstep.cli", *words], env=variables)

    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert stderr_of(agent).count("without in-memory checkpoints: they need 1.5 GiB") == 1
    assert steps_run(agent) == spans((1, STEPS))
