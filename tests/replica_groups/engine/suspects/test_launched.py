"""Under `everstep run`, groups rejoin, the status names what was skipped, and people are told."""

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until

DEADLINE_S = 150.0
SCRIPT = """
import math, os, signal, sys, threading, time, torch
from torch.utils.data import DataLoader
import everstep as es
from tests.replica_groups.engine.suspects.spoilt import Numbers
from tests.support.kit.loop import wrap

how = sys.argv[1]

def read(index):
    if index == 301 and how == "raises":
        raise OSError("image file is truncated")
    if index == 301 and how == "crashes":
        os.kill(os.getpid(), signal.SIGSEGV)
    if index == 301 and how == "hangs":
        threading.Event().wait()

with es.Manager() as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1), skip_nonfinite=how != "diverges")
    data = Numbers(range(10**7), read)
    sampler = es.DistributedSampler(manager, data, batch_size=4, shuffle=False)
    batches = sampler.batches(DataLoader(data, batch_sampler=sampler), endless=True)
    for step in manager.steps(10**6):
        batch = next(batches)
        is_nan = 301 in batch and how in ("nan", "diverges")
        is_nan |= how == "machine" and step > 20 and os.environ["REPLICA_GROUP_ID"] == "1"
        optimizer.zero_grad()
        (model(batch.sin()).sum() * (math.nan if is_nan else 1.0)).backward()
        optimizer.step()
        time.sleep(0.02)
"""
SKIPPED = "samples 300, 301, 302, 303, which failed on group 1 and on group 0"


@pytest.fixture
def run(spawn, tmp_path):
    agents = []

    def start(how, *options, **environment):
        told = f"cat >> {tmp_path}/told"
        arguments = [
            "--replica-groups",
            "2",
            "--notify",
            told,
            *options,
            script(tmp_path, SCRIPT),
            how,
        ]
        (tmp_path / "told").touch()
        agents.append(start_agent(spawn, tmp_path, *arguments, as_typed=True, **environment))
        return agents[-1]

    yield start
    for agent in agents:
        agent.end()


def wait_for_log(agent, text):
    wait_until(lambda: text in stderr_of(agent), DEADLINE_S, every_s=0.1)


def wait_for_why(spawn, tmp_path, text):
    said = []

    def is_said():
        command = spawn(["-m", "everstep.cli", "why"], env={"TMPDIR": str(tmp_path)})
        command.wait(DEADLINE_S)
        command.end()
        said.append(command.stdout_path.read_text())
        return text in said[-1]

    wait_until(is_said, DEADLINE_S, every_s=1.0)
    return said[-1]


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    "how", ["raises", *(pytest.param(it, marks=pytest.mark.soak) for it in ("crashes", "hangs"))]
)
def test_of_two_groups_the_second_tries_a_fatal_batch_only_when_the_first_is_back(
    how, run, spawn, tmp_path
):
    agent = run(how, "--max-restarts", "auto", "--stuck-kill-timeout", "15")
    wait_for_log(agent, SKIPPED)
    log = stderr_of(agent)
    ending = "is left behind" if how == "hangs" else "has died"
    assert log.index("postponed until") < log.index(f"group 0 {ending}")
    assert "no other group is left" not in log
    assert "postponed" not in wait_for_why(spawn, tmp_path, SKIPPED)


@pytest.mark.soak(release=True)
def test_a_job_that_may_not_skip_ends_with_93_and_notifies(run, tmp_path):
    agent = run("nan", "--max-restarts", "auto", EVERSTEP_MAX_SKIPS="0")
    assert agent.wait(DEADLINE_S) == 93, agent.output()
    assert SKIPPED in stderr_of(agent)
    assert "max_skips=0" in (tmp_path / "told").read_text()


@pytest.mark.soak(release=True)
def test_a_job_that_diverges_is_degraded_and_notifies(run, spawn, tmp_path):
    run("diverges")
    why = wait_for_why(spawn, tmp_path, "diverged at step 38, from group 1")
    assert "The job is healthy" not in why
    wait_until(lambda: "diverged at step 38" in (tmp_path / "told").read_text(), DEADLINE_S)


@pytest.mark.soak
def test_a_bad_machine_is_restarted_until_its_node_has_no_restart_left(run, spawn, tmp_path):
    agent = run("machine", "--max-restarts", "2")
    wait_for_log(agent, "2 of 2 restarts are used up")
    why = wait_for_why(spawn, tmp_path, "1 of 2 groups")
    assert "latest abort" in why
    assert "group 1: its gradients are not finite" in why
    assert "skipped" not in why
