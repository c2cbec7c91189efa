"""Each failure that the manual lists shows in every view, in an unchanged script and a native loop."""

import contextlib
import json
import re
import signal
import urllib.request

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.launcher.observed_job import PATIENCE_S, QUICK, start, summary_when, wait_for
from tests.launcher.reports.unattended_job import everstep, told
from tests.lighthouse.server import get
from tests.support.kit.agents import ROOT, script, stderr_of
from tests.support.relay import Relay
from tests.support.waiting import wait_until
from tests.support.webhook import webhook

# A worker obeys the file that has its node's name, once.
UNCHANGED = """
import os, pathlib, signal, sys, threading, time
import torch
import torch.distributed as dist

order = pathlib.Path(sys.argv[1], os.environ["NODE"])
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1_000_000):
    optimizer.zero_grad()
    if order.exists():
        fault = order.read_text()
        order.unlink()
        exec(fault)
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
    time.sleep(0.05)
"""
NATIVE = (
    UNCHANGED.replace("as dist\n", "as dist\nimport everstep as es\n")
    .replace('dist.init_process_group("gloo")', "manager = es.Manager().start()")
    .replace("torch.nn.parallel.DistributedDataParallel(", "es.DistributedDataParallel(manager, ")
    .replace(
        "for step in range(", "optimizer = es.Optimizer(manager, optimizer)\nfor step in range("
    )
    .replace("range(", "manager.steps(")
)

# Each fault of a worker on the node birch, and what the views say of it in each kind of script.
OF_WORKER = {
    "is killed": ("os.kill(os.getpid(), signal.SIGKILL)", "SIGKILL", "SIGKILL"),
    "raises": ("raise OSError('bad shard')", "OSError: bad shard", "OSError: bad shard"),
    "freezes": ("os.kill(os.getpid(), signal.SIGSTOP)", "no step for", "did not answer"),
    "hangs": ("threading.Event().wait()", "no step for", "no progress for"),
}
OF_NODE = ("node is killed", "node is cut off")
# The rows of the manual's table, each with its faults here, or with why it has none.
NO_FAILURE = "nothing fails, so there is nothing to show"
ALL_CUT_OFF = "no group fails, and an unchanged script sees each node as cut off"
ROWS = {
    "A worker crashes, raises or is killed.": ("is killed", "raises"),
    "A worker freezes, or its machine or network is lost.": ("freezes", "node is killed"),
    "A C call holds the GIL for over 2 s.": NO_FAILURE,
    "The training thread hangs.": ("hangs",),
    "A rejoining group compiles in its first steps.": NO_FAILURE,
    "A collective fails, and all groups are alive.": "an unchanged script raises, and no group fails",
    "The network splits.": ("node is cut off",),
    "Two groups cannot reach each other, but both reach the lighthouse.": "needs real hosts",
    "All groups fall silent at once.": ALL_CUT_OFF,
    "A second group dies while a failure is handled, or during a copy of the state.": "is two of the first row",
    "The lighthouse dies.": "needs real hosts: tests/launcher/restarts and tests/launcher/failover",
    "No node can reach the lighthouse for a while.": ALL_CUT_OFF,
    "The wall clock jumps.": NO_FAILURE,
}


def test_every_failure_of_the_manual_is_tried_here_or_has_a_reason():
    manual = (ROOT / "docs/reference/failures.md").read_text()
    table = manual.partition("| failure | noticed after |")[2].partition("\n\n")[0]
    assert re.findall(r"^\| (.+?) \|", table, flags=re.MULTILINE) == list(ROWS)
    tried = {fault for faults in ROWS.values() if isinstance(faults, tuple) for fault in faults}
    assert tried == {*OF_WORKER, *OF_NODE}


@pytest.fixture
def lighthouse():
    # By default, a hung group would have ten minutes to wake up.
    with Lighthouse.in_thread(LighthouseSettings(port=0, stuck_kill_timeout_s=30)) as running:
        yield target(lighthouse=running.address, job_id="plain")


def metric(lighthouse, name):
    text = get(f"{lighthouse.url}/metrics")[1]
    return float(re.search(rf"^everstep_{name}{{.*}} (\S+)$", text, flags=re.MULTILINE)[1])


def on_dashboard(lighthouse):
    """Return what the dashboard is sent."""
    url = f"{lighthouse.url}/api/v1/watch?job=plain"
    with urllib.request.urlopen(url, timeout=PATIENCE_S) as stream:
        messages = (json.loads(line[5:]) for line in stream if line.startswith(b"data:"))
        return next(message for message in messages if "incidents" in message)


def cases():
    for fault in (*OF_WORKER, *OF_NODE):
        for kind in ("unchanged", "native"):
            is_the_promise = (fault, kind) == ("node is killed", "unchanged")
            yield pytest.param(fault, kind, marks=() if is_the_promise else pytest.mark.soak)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(("fault", "kind"), list(cases()))
def test_a_failure_is_in_every_view(spawn, tmp_path, lighthouse, monkeypatch, fault, kind):
    is_native = kind == "native"
    path = script(tmp_path, NATIVE if is_native else UNCHANGED, "train.py")
    options = ("--replica-groups=auto",) if is_native else ("--restart-on-hang",)
    # The status cuts its rows to this width.
    monkeypatch.setenv("COLUMNS", "300")
    address = lighthouse.url.removeprefix("http://")
    with webhook() as hook, Relay(address) as relay, contextlib.ExitStack() as outage:

        def start_node(name, reached=lighthouse):
            monkeypatch.setenv("NODE", name)
            own = ("--nnodes", "2", "--node-name", name, "--notify", hook.url)
            return start(spawn, tmp_path, reached, *QUICK, *options, *own, path, str(tmp_path))

        alder = start_node("alder")
        wait_for(alder, "waiting")
        birch = start_node("birch", target(lighthouse=relay.address, job_id="plain"))
        summary_when(lighthouse, lambda summary: summary["step"] > 30)
        cedar = start_node("cedar")
        summary_when(lighthouse, lambda summary: summary["spares"] == 1)

        if fault in OF_WORKER:
            (tmp_path / "order").write_text(OF_WORKER[fault][0])
            (tmp_path / "order").rename(tmp_path / "birch")
            cause, spares = OF_WORKER[fault][1 + is_native], "1 spare left"
        else:
            if fault == "node is killed":
                birch.kill()
            else:
                outage.enter_context(relay.silent())
            cause, spares = "node birch was lost", "no spare left"

        def has_recovered(summary):
            texts = "".join(incident["text"] for incident in summary["incidents"])
            return "back after" in texts and re.search(cause, texts)

        summary_when(lighthouse, has_recovered)
        wait_for(alder, cause)
        for command in ("status", "why"):
            text = everstep(spawn, tmp_path, command, "--lighthouse", address, "--job", "plain")
            assert spares in text
            assert re.search(cause, text), text
        shown = on_dashboard(lighthouse)
        assert has_recovered(shown)
        assert shown["spares"] == metric(lighthouse, "spares") == (fault in OF_WORKER)
        assert metric(lighthouse, "failures_total") == 1
        assert metric(lighthouse, "node_failures_total") == (fault in OF_NODE)
        if fault in OF_NODE:
            assert re.search(f"{cause}.*; {spares}", stderr_of(alder))
            assert spares in told(hook, "no-spare-left")
            told(hook, "node-lost")
        if not is_native:
            assert re.search(cause, told(hook, "resumed"))
        elif fault in OF_WORKER:
            # The other group has trained on, and nothing needs a repair.
            assert not hook.texts("resumed") + hook.texts("node-lost")

        outage.close()
        for node in (cedar, birch, alder):
            node.kill(signal.SIGKILL)
            node.wait(PATIENCE_S)


# The first attempt trains. Later ones hang in their load, as often as the second argument says.
HANGS_IN_LOAD = """
import pathlib, sys, threading, time
import torch

optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
with open(pathlib.Path(sys.argv[1], "attempts"), "a") as attempts:
    attempt = attempts.tell()
    attempts.write(".")
if attempt > int(sys.argv[2]):
    raise SystemExit
if attempt:
    threading.Event().wait()  # loads
while True:
    optimizer.step()
    time.sleep(0.05)
"""


@pytest.mark.soak
def test_a_spare_knows_how_long_a_startup_takes_and_ends_one_that_hangs(
    spawn, tmp_path, lighthouse
):
    options = (*QUICK, "--restart-on-hang", "--ft-safety-factor", "2")
    command = (script(tmp_path, HANGS_IN_LOAD, "train.py"), str(tmp_path), "2")
    first = start(spawn, tmp_path, lighthouse, *options, *command)
    wait_until((tmp_path / "attempts").exists, PATIENCE_S)
    spare = start(spawn, tmp_path, lighthouse, *options, *command)
    summary_when(lighthouse, lambda summary: summary["spares"] and summary["step"] > 30)
    first.kill()
    first.wait()
    stalled = summary_when(lighthouse, lambda summary: summary["state"] == "stalled")
    assert "rank 0 hangs at train.py:12" in stalled["why"]
    assert spare.wait(PATIENCE_S) == 0
    said = stderr_of(spare)
    limits = re.findall(r"no step for (\d+) s during startup, .*\nstack of rank 0", said)
    assert len(limits) == 2
    assert int(limits[1]) >= 2 * int(limits[0]) - 2
    assert "restart 2 of 3" in said


@pytest.mark.soak
def test_a_first_startup_is_described_at_intervals_and_is_not_ended(spawn, tmp_path, lighthouse):
    options = ("--no-standby", "--ft-learned-timeout-floor", "0.2", "--hang-timeout", "0.5")
    path = script(tmp_path, "import threading\nthreading.Event().wait()\n", "train.py")
    agent = start(spawn, tmp_path, lighthouse, *options, "--restart-on-hang", path)
    wait_for(
        agent, r"(?s)(no optimizer step seen in the first \d+ s: rank 0 is at train.py:2.*){3}"
    )
    text = everstep(spawn, tmp_path, "why", "--lighthouse", lighthouse.url, "--job", "plain")
    assert "STARTING" in text
    assert "stack of rank 0" in text
    assert "The job is healthy" not in text
    assert "WARNING" not in stderr_of(agent)
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)
