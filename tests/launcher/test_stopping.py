"""How a job ends when somebody asks it to: Ctrl-C, SIGTERM, `everstep drain`, `everstep stop`."""

import os
import signal
from pathlib import Path

import pytest

from everstep.exit_codes import ExitCode
from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import ask
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import ROOT, script, start_agent, stderr_of
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

START_S = 60.0  # importing torch, on a machine that does other things, too
LEAVE_S = 25.0  # less than half of what a group waits for another to take its place
TWO_GROUPS = ("--standalone", "--replica-groups", "2")
TRAINER = str(ROOT / "tests" / "launcher" / "trainer.py")


def send(agent: Spawned, number: int) -> None:
    """As a terminal sends SIGINT, to all that is in the foreground; as a cluster sends SIGTERM, to the agent alone."""
    if number == signal.SIGINT:
        os.killpg(agent.pid, number)
    else:
        agent.kill(number)


SOAKED = [
    pytest.param(number, marks=pytest.mark.soak) for number in (signal.SIGINT, signal.SIGUSR1)
]


@pytest.mark.parametrize("number", [signal.SIGTERM, *SOAKED])
def test_the_first_signal_lets_all_groups_leave_at_a_step_boundary(
    spawn: Spawner, tmp_path: Path, number: int
) -> None:
    agent = start_agent(spawn, tmp_path, *TWO_GROUPS, TRAINER, str(tmp_path / "never"))
    agent.expect_line("of 2", START_S)
    send(agent, number)
    assert agent.wait(LEAVE_S) == ExitCode.DRAINED
    assert "so the job ends" in stderr_of(agent)
    assert "Traceback" not in stderr_of(agent)


@pytest.mark.soak
def test_ctrl_c_lets_a_script_without_groups_save_its_last_checkpoint(
    spawn: Spawner, tmp_path: Path
) -> None:
    source = """
import sys
import torch
import everstep as es
from tests.support.kit.loop import wrap
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, sys.argv[1])
    while True:
        optimizer.zero_grad()
        model(torch.ones(8, 4)).square().sum().backward()
        if optimizer.step().step == 3:
            print("trains", flush=True)
"""
    agent = start_agent(
        spawn, tmp_path, "--no-standby", script(tmp_path, source), str(tmp_path / "saved")
    )
    agent.expect_line("trains", START_S)
    send(agent, signal.SIGINT)
    assert agent.wait(LEAVE_S) == ExitCode.DRAINED
    assert list(tmp_path.glob("saved/step-*/.metadata"))


STALLS = """
import signal
import torch
import everstep as es
from tests.support.kit.loop import wrap
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net)
    while True:
        optimizer.zero_grad()
        model(torch.ones(8, 4)).sum().backward()
        if optimizer.step().step == 3 and manager.participating_rank() == 0:
            print("stalls here", flush=True)
            while True:
                signal.pause()
"""


@pytest.mark.soak
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_second_signal_ends_a_job_in_the_middle_of_a_step(
    spawn: Spawner, tmp_path: Path, number: int
) -> None:
    agent = start_agent(spawn, tmp_path, *TWO_GROUPS, script(tmp_path, STALLS))
    agent.expect_line("stalls here", START_S)
    send(agent, number)
    wait_until(lambda: "a second signal kills them" in stderr_of(agent), LEAVE_S)
    send(agent, number)
    assert agent.wait(LEAVE_S) == 128 + number
    assert "Traceback" not in stderr_of(agent)


def test_a_terminal_that_closes_lets_a_script_save(spawn: Spawner, tmp_path: Path) -> None:
    """Its shell sends a SIGHUP, and the kernel another."""
    source = """
import os, signal, sys, time
def save(*_):
    print("saves", flush=True)
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.01)
    print("saved", flush=True)
    os._exit(0)
signal.signal(signal.SIGHUP, save)
print("up", flush=True)
while True:
    time.sleep(0.05)
"""
    agent = start_agent(
        spawn, tmp_path, "--no-standby", script(tmp_path, source), str(tmp_path / "slow disk")
    )
    agent.expect_line("up")
    agent.kill(signal.SIGHUP)
    agent.expect_line("saves")
    agent.kill(signal.SIGHUP)
    (tmp_path / "slow disk").touch()
    agent.expect_line("saved")
    assert agent.wait() == ExitCode.DRAINED


@pytest.mark.soak
def test_groups_that_wait_for_another_one_end_at_the_first_signal(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(
        spawn, tmp_path, *TWO_GROUPS, "--num-replica-groups", "3", TRAINER, str(tmp_path / "never")
    )
    wait_until(lambda: "2 of 3 replica groups are connected" in stderr_of(agent), START_S)
    send(agent, signal.SIGINT)
    assert agent.wait(LEAVE_S) == ExitCode.DRAINED
    assert "Traceback" not in stderr_of(agent)


@pytest.mark.soak
def test_the_command_stop_ends_all_groups_of_a_job_at_one_step(
    spawn: Spawner, tmp_path: Path
) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        place = ("--lighthouse", lighthouse.address)
        options = (
            "--replica-groups",
            "2",
            *place,
            "--rdzv-id",
            "job",
            TRAINER,
            str(tmp_path / "never"),
        )
        agent = start_agent(spawn, tmp_path, *options)
        agent.expect_line("of 2", START_S)
        stop = spawn(["-m", "everstep.cli", "stop", *place, "--job", "job"])
        assert stop.wait() == 0
        assert agent.wait(LEAVE_S) == 0
    assert "so the job ends" in stderr_of(agent)


@pytest.mark.soak
def test_the_last_group_that_is_drained_ends_the_job(spawn: Spawner, tmp_path: Path) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        options = (
            "--replica-groups",
            "2",
            "--replica-group-id",
            "g",
            "--lighthouse",
            lighthouse.address,
        )
        agent = start_agent(
            spawn, tmp_path, *options, "--rdzv-id", "job", TRAINER, str(tmp_path / "never")
        )
        agent.expect_line("of 2", START_S)
        job = target(lighthouse=lighthouse.address, job_id="job", token_file=None)
        ask(job, "drain", group="g-0")
        agent.expect_line(lambda line: line.startswith("group g-1") and line.endswith("of 1"))
        ask(job, "drain", group="g-1")
        # It waits a minute for a successor first.
        assert agent.wait(60.0 + START_S) == 0
    assert "the others continue" in stderr_of(agent)
    assert "so the job ends" in stderr_of(agent)


DIES_BEFORE_THE_END = """
import os, signal, sys, time
import torch
import everstep as es
from tests.support.kit.loop import wrap
is_first_life, finished = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0", sys.argv[1]
while not is_first_life and not os.path.exists(finished):
    time.sleep(0.005)
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net)
    while manager.current_step() < 20:
        optimizer.zero_grad()
        model(torch.ones(8, 4)).sum().backward()
        optimizer.step()
        if is_first_life and os.environ["REPLICA_GROUP_ID"] == "1" and manager.current_step() == 19:
            os.kill(os.getpid(), signal.SIGKILL)
    print("saves the model", flush=True)
open(finished, "w").close()
"""


@pytest.mark.soak
def test_a_group_that_dies_just_before_the_end_does_not_train_again_from_the_beginning(
    spawn: Spawner, tmp_path: Path
) -> None:
    arguments = (
        "--max-restarts",
        "3",
        script(tmp_path, DIES_BEFORE_THE_END),
        str(tmp_path / "finished"),
    )
    agent = start_agent(spawn, tmp_path, *TWO_GROUPS, *arguments)
    agent.expect_line("saves the model", START_S)
    assert agent.wait(START_S) == 0
    assert stderr_of(agent).count("job founded") == 1


TRAINS_TWICE = """
import torch
import everstep as es
from tests.support.kit.loop import wrap
for phase in ("first", "second"):
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net)
        while manager.current_step() < 20:
            optimizer.zero_grad()
            model(torch.ones(8, 4)).sum().backward()
            optimizer.step()
    print(phase, "training is done", flush=True)
"""


@pytest.mark.soak
def test_a_script_may_train_a_second_time_when_the_first_training_is_finished(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(spawn, tmp_path, *TWO_GROUPS, script(tmp_path, TRAINS_TWICE))
    for _ in range(2):
        agent.expect_line("second training is done", START_S)
    assert agent.wait(START_S) == 0
