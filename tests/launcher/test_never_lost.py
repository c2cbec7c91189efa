"""Under `everstep run`, neither a wait nor a shutdown loses the steps that a group has trained."""

import contextlib
import os
import re
import signal
import time

import pytest

from everstep.core.lighthouse.membership.leaving import GRACE_S
from everstep.exit_codes import ExitCode
from everstep.launcher.config.settings import SHUTDOWN_TIMEOUT_S
from everstep.lighthouse.app import Lighthouse
from everstep.replica_groups.engine.member.group_runtime import ABANDONED_S
from everstep.settings.config import LighthouseSettings
from tests.launcher.observed_job import PATIENCE_S, wait_for
from tests.support import proc
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until

# The README's loop. No periodic checkpoint comes due. Files in the folder switch on the faults.
TRAIN = """
import os, pathlib, sys, time
import torch
from torch.utils.data import DataLoader
import everstep as es
from tests.support.kit.loop import wrap
from tests.support.loader_server import prepare_loader_server
from tests.replica_groups.checkpoints.faulty import FAULTS

folder, options = pathlib.Path(sys.argv[1]), dict(word.split("=") for word in sys.argv[2:])

def pause_while(name):
    while (folder / name).exists():
        print(name)
        time.sleep(0.5)

def slow_disk(call, path):
    if call == "write" and "/step-" in path and "kills" in options:
        os.kill(os.getpid(), 9)
    if call == "write":
        pause_while("slow disk")

def load_slowly(state):
    pause_while("slow join")

if __name__ == "__main__":
    if "workers" in options:
        prepare_loader_server()
    FAULTS.before = slow_disk
    data = torch.randn(100_000, 4)
    net = torch.nn.Linear(4, 4)
    grace = {"drain_grace_s": float(options["grace"])} if "grace" in options else {}
    with es.Manager(min_replicas=int(options.get("min_replicas", 1)), **grace) as manager:
        model, optimizer = wrap(manager, net)
        sampler = es.DistributedSampler(manager, data, batch_size=4)
        loader = DataLoader(data, batch_sampler=sampler, num_workers=int(options.get("workers", 0)))
        batches = sampler.batches(loader, endless=True)
        manager.register_state_dict_fn("slow", load_slowly, dict)
        es.Checkpointer(manager, FAULTS.url(folder / "checkpoints"), every_steps=int(options.get("every", 10**9)))
        print("begins at step", manager.current_step())
        for step in manager.steps(1_000_000):
            with es.section("step"):
                x = next(batches)
                if os.environ["RANK"] == str(int(os.environ["WORLD_SIZE"]) - 1):
                    pause_while("hang")
                if step == int(options.get("long_from", -1)):
                    print("a long step")
                    time.sleep(300)
                optimizer.zero_grad()
                model(x).square().mean().backward()
                result = optimizer.step()
            if result:
                print(f"step {result.step} of {result.participants} groups")
            time.sleep(0.05)
"""


@pytest.fixture
def run(spawn, tmp_path):
    """Return a function that starts `everstep run OPTIONS train.py SETTINGS`."""
    path = script(tmp_path, TRAIN, "train.py")

    def run(options, settings=""):
        arguments = *options.split(), "--no-standby", path, str(tmp_path), *settings.split()
        return start_agent(spawn, tmp_path, *arguments, as_typed=True)

    return run


def trains(agent, groups, steps=25):
    for _ in range(steps):
        agent.expect_line(f"of {groups} groups", PATIENCE_S)


def last_step(agent):
    return max(map(int, re.findall(r"step (\d+) of", agent.stdout_path.read_text())))


def saved_steps(folder):
    return [int(file.parent.name[5:]) for file in folder.glob("checkpoints/step-*/.metadata")]


def signal_all(agent, number):
    """Signal the agent, and then every process below it."""
    for pid in (agent.pid, *(stat.pid for stat in proc.descendants(agent.pid))):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def lose_power(agent):
    """End a node, so that none of its processes can tell anybody."""
    signal_all(agent, signal.SIGSTOP)
    signal_all(agent, signal.SIGKILL)
    agent.wait()


def stays_for(agent, seconds):
    until = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() > until or not agent.is_alive(), 2 * seconds, every_s=0.5)
    assert agent.is_alive(), agent.output()


# ---- a shutdown


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_shutdown_that_signals_every_process_saves_the_last_step(run, tmp_path, ranks):
    agent = run(f"--standalone --replica-groups 2 --nproc-per-node {ranks}", "workers=1")
    trains(agent, groups=2)
    # A wrapper around the agent has passed its own signal on, too.
    agent.kill(signal.SIGTERM)
    wait_for(agent, "this worker was asked to exit")
    signal_all(agent, signal.SIGTERM)
    assert agent.wait(PATIENCE_S) == ExitCode.DRAINED, agent.output()
    assert max(saved_steps(tmp_path)) == last_step(agent)


@pytest.mark.soak
def test_a_save_outlasts_the_agents_timeout_and_a_later_signal_to_the_workers(run, tmp_path):
    """Slurm sends SIGUSR1 as a notice, and SIGTERM to every process when the time is up."""
    agent = run("--standalone --replica-groups 1")
    trains(agent, groups=1)
    (tmp_path / "slow disk").touch()
    agent.kill(signal.SIGUSR1)
    stays_for(agent, 5)
    signal_all(agent, signal.SIGTERM)
    stays_for(agent, SHUTDOWN_TIMEOUT_S + 5)
    (tmp_path / "slow disk").unlink()
    assert agent.wait(PATIENCE_S) == ExitCode.DRAINED, agent.output()
    assert max(saved_steps(tmp_path)) == last_step(agent)
    assert "more time, because they are writing a checkpoint" in stderr_of(agent)


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [1, 2])
def test_the_last_holder_saves_at_once_although_a_group_is_joining(run, tmp_path, ranks):
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        job = f"--lighthouse {lighthouse.address} --rdzv-id job --nproc-per-node {ranks}"
        holder = run(f"{job} --replica-group-id 0")
        trains(holder, groups=1)
        (tmp_path / "slow join").touch()
        joiner = run(f"{job} --replica-group-id 1")
        joiner.expect_line("slow join", PATIENCE_S)
        holder.kill(signal.SIGTERM)
        wait_until(lambda: saved_steps(tmp_path), GRACE_S / 2, what="a checkpoint")
        lose_power(joiner)
        holder.wait(PATIENCE_S)
    assert max(saved_steps(tmp_path)) == last_step(holder)


@pytest.mark.soak
@pytest.mark.parametrize(("notice_s", "settings"), [(30, ""), (9, "grace=4")])
def test_a_notice_that_is_shorter_than_a_step_saves_the_last_committed_step(
    run, tmp_path, notice_s, settings
):
    agent = run(
        f"--standalone --replica-groups 2 --term-timeout {notice_s}", f"long_from=5 {settings}"
    )
    for _ in range(2):
        agent.expect_line("a long step", PATIENCE_S)
    agent.kill(signal.SIGTERM)
    assert agent.wait(PATIENCE_S) == ExitCode.DRAINED, agent.output()
    assert saved_steps(tmp_path) == [last_step(agent)]


# ---- the agent ends a hang


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("ranks", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_the_only_group_saves_before_its_agent_kills_it_as_hung(run, tmp_path, ranks):
    limit = "--ft-rank-section-timeouts step:10 --max-restarts 0"
    agent = run(f"--standalone --replica-groups 1 --nproc-per-node {ranks} {limit}")
    trains(agent, groups=1)
    (tmp_path / "hang").touch()
    assert agent.wait(PATIENCE_S) == ExitCode.USER_CODE
    assert "section 'step' open for" in stderr_of(agent)
    assert saved_steps(tmp_path) == [last_step(agent)]


# ---- waits that are no hang


@pytest.mark.soak
def test_a_signal_saves_and_ends_a_job_whose_script_never_comes_to_rest(run, tmp_path):
    agent = run("--replica-groups 1")
    trains(agent, groups=1)
    (tmp_path / "hang").touch()
    agent.expect_line("hang", PATIENCE_S)
    agent.kill(signal.SIGTERM)
    assert agent.wait(2 * SHUTDOWN_TIMEOUT_S) == ExitCode.DRAINED
    assert saved_steps(tmp_path) == [last_step(agent)]


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_group_that_waits_for_another_is_not_killed_by_any_limit(run, ranks):
    limits = (
        "--ft-rank-heartbeat-timeout 5 --ft-rank-section-timeouts step:5 "
        "--ft-learned-mixed-timeout-floor 5"
    )
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        job = f"--lighthouse {lighthouse.address} --rdzv-id job --nproc-per-node {ranks}"
        survivor = run(f"{job} --replica-group-id 0 {limits}", "min_replicas=2")
        other = run(f"{job} --replica-group-id 1", "min_replicas=2")
        trains(survivor, groups=2)
        lose_power(other)
        wait_for(survivor, "fewer than min_replicas")
        stays_for(survivor, 10)
        assert "hangs" not in stderr_of(survivor)
        survivor.kill(signal.SIGTERM)
        assert survivor.wait(PATIENCE_S) == ExitCode.DRAINED


EXPORTS = """
import sys, time, torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

with es.Manager() as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    es.Checkpointer(manager, sys.argv[1] + "/checkpoints")
    for step in manager.steps(3):
        make_step(model, optimizer, torch.ones(2, 4))
        if sys.argv[2] == "breaks" and step == 1 and not manager.is_main:
            break
    if manager.is_main:
        with manager.section("export"):
            time.sleep(float(sys.argv[3]))
"""


@pytest.mark.soak
@pytest.mark.parametrize(("how", "code", "saved"), [("finishes", 0, [3]), ("breaks", 1, [])])
def test_a_rank_that_is_done_waits_for_an_export_but_not_for_a_rank_that_waits_for_it(
    spawn, tmp_path, how, code, saved
):
    options = "--standalone --no-standby --replica-groups 1 --nproc-per-node 2 --max-restarts 0"
    arguments = script(tmp_path, EXPORTS), str(tmp_path), how, str(ABANDONED_S + 10)
    agent = start_agent(spawn, tmp_path, *options.split(), *arguments, as_typed=True)
    assert agent.wait(PATIENCE_S) == code, agent.output()
    assert saved_steps(tmp_path) == saved
    assert ("all ranks must run the same steps" in stderr_of(agent)) == bool(code)


# ---- checkpoints that never come


@pytest.mark.soak
def test_a_writer_that_is_killed_at_each_save_degrades_the_job_and_notifies(spawn, tmp_path):
    told = tmp_path / "told"
    options = "--standalone", "--replica-groups", "3", "--max-restarts", "100", "--notify"
    arguments = script(tmp_path, TRAIN), str(tmp_path), "every=300", "kills=writer"
    agent = start_agent(spawn, tmp_path, *options, f"cat >>{told}", *arguments, as_typed=True)
    wait_until(lambda: told.exists() and "overdue" in told.read_text(), PATIENCE_S, every_s=0.5)
    assert re.search("DEGRADED: .*checkpoints are failing", told.read_text())
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)
