"""`everstep stragglers` names what slows a real job down, and `nodes exclude` replaces the node."""

import json
import re
import shlex
import signal
import urllib.request

import pytest

from everstep.core.stragglers.messages import GpuClock
from everstep.launcher.workers.gpu_clocks import read_clocks
from tests.launcher.observed_job import PATIENCE_S, lighthouse, start, summary_when, wait_for
from tests.launcher.workers.plain_scripts import line_of
from tests.launcher.workers.slow_jobs import IN_MEMORY, PLAIN, SLOW_LINE, SlowJob
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

__all__ = ["lighthouse"]


@pytest.fixture
def job(spawn, tmp_path, lighthouse, monkeypatch):
    return SlowJob(spawn, tmp_path, lighthouse, monkeypatch)


@pytest.fixture
def nvidia_smi(tmp_path, monkeypatch):
    """Return a function that makes nvidia-smi print this text."""

    def install(output):
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho {shlex.quote(output)}\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    return install


@pytest.mark.soak(release=True)
def test_the_slow_node_is_named_and_the_printed_command_replaces_it_without_repeating_a_step(
    job, spawn
):
    job.start(IN_MEMORY)
    assert job.sampled_ranks() == 0
    found = job.run("stragglers")
    assert re.match(r"measuring: 0 steps so far, about \d+ s to go", stderr_of(found))
    finding, remedy = found.stdout_path.read_text().splitlines()
    assert re.fullmatch(
        r"rank 1 on birch holds up the others, which wait for \d\d % of each step. "
        rf"It spends that time at train.py:{line_of(IN_MEMORY, SLOW_LINE)}.",
        finding,
    )
    wait_until(lambda: job.sampled_ranks() == 0, PATIENCE_S)

    exclude = ["-m", "everstep.cli", *shlex.split(remedy.split("`")[1])[1:]]
    refused = spawn(exclude)
    assert refused.wait(PATIENCE_S) == 90
    assert "Start a spare first" in refused.output()
    job.add_node("cedar")
    job.when(lambda it: it["spares"] == 1)
    assert spawn(exclude).wait(PATIENCE_S) == 0
    assert job.nodes["birch"].wait(PATIENCE_S) == 92
    left_at = job.steps()[-1]
    shown = job.when(lambda it: it["step"] > left_at + 3 and it["memory"]["resumes"])
    assert shown["excluded_nodes"] == {"birch": "an operator has excluded it"}
    steps = job.steps()
    assert steps == list(range(len(steps)))
    job.stop()


@pytest.mark.soak
def test_a_killed_command_ends_the_sampling_and_a_plain_script_is_restarted_for_free(job):
    job.start(PLAIN, "--max-restarts=0")
    command = job.begin("stragglers")
    wait_until(lambda: job.sampled_ranks() == 2, PATIENCE_S)
    command.kill(signal.SIGKILL)
    command.wait(PATIENCE_S)
    wait_until(lambda: job.sampled_ranks() == 0, PATIENCE_S)

    job.add_node("cedar")
    job.when(lambda it: it["spares"] == 1)
    job.run("nodes", "exclude", "birch")
    assert job.nodes["birch"].wait(PATIENCE_S) == 92
    wait_until(lambda: job.steps().count(3) == 2, PATIENCE_S)
    job.stop()


@pytest.mark.soak
def test_a_watched_finding_is_in_every_view_and_the_job_shrinks_without_the_node(
    job, tmp_path, lighthouse
):
    alerts = tmp_path / "alerts"
    source = IN_MEMORY.replace("every_steps", "resizable=True, every_steps")
    options = ("--watch-stragglers", "--notify", f"cat >> {alerts}")
    job.start(source, *options, "--rdzv-conf=last_call_timeout=10", nodes="1:2")
    late = "rank 1 on birch holds up the others"
    wait_for(job.nodes["alder"], f"WARNING.* {late}")
    shown = job.when(lambda it: it["conditions"])
    assert "a late rank" in shown["headline"]
    assert late in shown["about_steps"][0]
    wait_until(lambda: alerts.exists() and late in alerts.read_text(), PATIENCE_S)
    with urllib.request.urlopen(f"{lighthouse.url}/metrics") as metrics:
        assert 'kind="slow-rank"} 1' in metrics.read().decode()
    finding = json.loads(job.run("stragglers", "--json").stdout_path.read_text())["finding"]
    assert (finding["kind"], finding["rank"], finding["node"]) == ("late-rank", 1, "birch")

    job.run("nodes", "exclude", "birch")
    assert job.nodes["birch"].wait(PATIENCE_S) == 92
    left_at = job.steps()[-1]
    job.when(lambda it: it["step"] > left_at + 3 and it["memory"]["ranks"] == 1)
    steps = job.steps()
    assert steps == list(range(len(steps)))
    job.stop()


@pytest.mark.soak
@pytest.mark.parametrize("has_failover", [False, True])
def test_the_lighthouses_node_can_be_excluded_only_with_failover(spawn, tmp_path, has_failover):
    def run(*arguments):
        command = spawn(["-m", "everstep.cli", *arguments], env={"TMPDIR": str(tmp_path)})
        command.wait(PATIENCE_S)
        return command.output()

    def steps():
        file = tmp_path / "steps"
        return [int(it) for it in file.read_text().split("\n")[:-1]] if file.exists() else []

    path = script(tmp_path, IN_MEMORY, "train.py")
    with reserved_port() as port:
        options = ["--no-standby", "--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}"]
        options += ["--rdzv-backend=c10d", "--local-addr=127.0.0.1", *["--failover"] * has_failover]

        def add_node(name):
            own = (f"--node-name={name}", f"--rdzv-conf=is_host={int(name == 'birch')}")
            return start_agent(spawn, tmp_path, *options, *own, path, as_typed=True, NODE=name)

        host = add_node("birch")
        wait_for(host, "waiting")
        nodes = [host, add_node("alder")]
        wait_until(lambda: len(steps()) > 3, PATIENCE_S)
        nodes.append(add_node("cedar"))
        wait_until(lambda: "1 spare left" in run("status"), PATIENCE_S, every_s=0.5)
        answer = run("nodes", "exclude", "birch")
        if has_failover:
            assert host.wait(PATIENCE_S) == 92, answer
            left_at = len(steps())
            wait_until(lambda: len(steps()) > left_at + 3, PATIENCE_S)
            assert "birch  excluded" in run("nodes")
        else:
            assert "can move only with --failover" in answer
        run("stop")
        for node in nodes:
            node.wait(PATIENCE_S)
    assert steps() == list(range(len(steps())))


IN_GROUPS = """
import os, time
import torch
import everstep as es

with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    for step in manager.steps(10**6):
        optimizer.zero_grad()
        time.sleep(0.3 if os.environ["NODE"] == "birch" else 0.1)
        model(torch.ones(2, 4)).square().mean().backward()
        optimizer.step()
"""


@pytest.mark.soak
def test_with_replica_groups_the_command_prints_what_is_known_and_the_node_can_leave(job):
    job.start(IN_GROUPS, "--replica-groups=auto")
    assert "no group is known to hold up the others" in job.run("stragglers").output()
    (slow,) = job.when(lambda it: it["slow"])["slow"]
    assert f"group {slow['group']} is slow (a straggler)" in job.run("stragglers").output()
    job.run("nodes", "exclude", "birch")
    assert job.nodes["birch"].wait(PATIENCE_S) in (0, 92)
    left_at = job.when(lambda it: it["training"] == 1)["step"]
    job.when(lambda it: it["step"] > left_at + 3 and "birch" in it["excluded_nodes"])
    refused = job.run("nodes", "exclude", "alder", code=90)
    assert "no group on another node has the job's state" in refused.output()
    job.stop()


@pytest.mark.soak
def test_where_ranks_cannot_be_compared_the_clocks_of_each_node_are_shown(job, nvidia_smi):
    nvidia_smi("0, 705, 1980, Active, Not Active, Not Active, Not Active")
    stage = "torch.nn.Sequential(torch.nn.Linear(4, 1 + dist.get_rank()))\n"
    source = re.sub(r"torch.nn.parallel.*\n", stage, PLAIN)
    job.start(source.replace("    optimizer.zero_grad()", "    dist.barrier()"))
    lines = job.run("stragglers").stdout_path.read_text().splitlines()
    assert lines[0].startswith("no cause was found")
    assert "cannot tell whether one of them is late" in lines[1]
    throttled = "705 of 1980 MHz; GPU 0 is throttled (hw_slowdown)"
    assert lines[3:] == [f"  alder: {throttled}", f"  birch: {throttled}"]
    job.stop()


def test_warnings_and_errors_of_nvidia_smi_are_not_taken_for_clocks(nvidia_smi):
    nvidia_smi("WARNING: infoROM is corrupted\n1, 1410, 1980, Not Active, [N/A], [N/A], Active")
    assert read_clocks().gpus == (GpuClock(1, 1410, 1980, ("sw_power_cap",)),)
    nvidia_smi("Unable to determine the device handle")
    assert read_clocks().error.endswith("no clocks: Unable to determine the device handle")


UNDER_TRAINER = """
import functools, os, torch
from pauses import pause
from transformers import Trainer, TrainerCallback, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Pause(TrainerCallback):
    on_step_end = functools.partial(pause, 0.3 if os.environ["RANK"] == "1" else 0.05)

arguments = TrainingArguments(
    os.environ["TMPDIR"], use_cpu=True, ddp_backend="gloo", report_to=[], save_strategy="no",
    max_steps=10**6,
)
data = [{"x": torch.randn(4)} for _ in range(1000)]
Trainer(model=Net(4, 2), args=arguments, train_dataset=data, callbacks=[Pause()]).train()
"""


@pytest.mark.extra
def test_under_a_trainer_the_innermost_useful_line_is_named(spawn, tmp_path, lighthouse):
    package = tmp_path / "site-packages"
    package.mkdir()
    script(package, "import time\ndef pause(s, *_, **__):\n    time.sleep(s)\n", "pauses.py")
    source = f"import sys\nsys.path.append({str(package)!r}){UNDER_TRAINER}"
    options = ("--no-standby", "--nproc-per-node=2", "--watch-stragglers")
    agent = start(spawn, tmp_path, lighthouse, *options, script(tmp_path, source, "train.py"))
    wait_for(agent, "holds up the others")
    finding = summary_when(lighthouse, lambda it: it["conditions"])["stragglers"]["finding"]
    assert (finding["rank"], finding["place"]["line"]) == (1, "pauses.py:3 in pause")
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)
