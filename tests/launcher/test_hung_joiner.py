"""`everstep stop` and a drain end, although a group that is catching up hangs."""

import re

import pytest

from everstep.core.lighthouse.membership.leaving import GRACE_S
from everstep.link.operate import ask, job_status
from tests.launcher.observed_job import (
    PATIENCE_S,
    lighthouse,
    start,
    summary_when,
    wait_for,
)
from tests.support.kit.agents import script, stderr_of

__all__ = ["lighthouse"]

pytestmark = pytest.mark.soak

# After a restart, group 1 hangs in the given pass of its process. It spoils its weights in each step,
# so it is still catching up then.
TRAIN = """
import os, pathlib, sys, threading, time
import torch
import everstep as es
from tests.support.kit.loop import wrap

folder, hangs_in = pathlib.Path(sys.argv[1]), int(sys.argv[2])
is_back = os.environ["REPLICA_GROUP_ID"] == "1" and (folder / "killed").exists()
with es.Manager() as manager:
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, folder / "checkpoints", every_steps=1000)
    for passes, step in enumerate(manager.steps(100_000), 1):
        optimizer.zero_grad()
        loss = model(torch.randn(2, 4)).square().mean()
        if is_back and passes >= hangs_in and not manager.is_participating():
            print("hangs", flush=True)
            threading.Event().wait()
        loss.backward()
        optimizer.step()
        if is_back:
            net.weight.data += 1
        time.sleep(0.05)
"""


@pytest.fixture
def hung_in(spawn, tmp_path, lighthouse, monkeypatch):
    """Return a function that starts a job, and returns its agent once group 1 hangs."""
    monkeypatch.delenv("EVERSTEP_JOIN", raising=False)

    def hung_in(passes):
        groups = ("--node-rank", "0", "--replica-groups", "2", "--num-replica-groups", "2")
        limits = ("--no-standby", "--max-restarts", "5", "--term-timeout", "1000")
        path = script(tmp_path, TRAIN, "train.py")
        agent = start(
            spawn, tmp_path, lighthouse, *groups, *limits, path, str(tmp_path), str(passes)
        )
        wait_for(agent, "the job begins at step 0")
        summary_when(lighthouse, lambda summary: summary["training"] == 2 and summary["step"] > 5)
        (tmp_path / "killed").touch()
        ask(lighthouse, "kill", group="1")
        agent.expect_line("hangs", PATIENCE_S)
        return agent

    return hung_in


@pytest.mark.parametrize("passes", [1, 4])
@pytest.mark.parametrize("how", ["stop", "drain"])
def test_the_job_ends_with_a_checkpoint_of_its_last_step(hung_in, lighthouse, how, passes):
    agent = hung_in(passes)
    step = job_status(lighthouse)["summary"]["step"]
    ask(lighthouse, how, group="0")
    # The agent needs some time of its own to end on a busy machine.
    assert agent.wait(2 * GRACE_S) == 0
    saved = re.search(r"saved step (\d+); the same command resumes from there", stderr_of(agent))
    assert saved, stderr_of(agent)
    assert int(saved[1]) >= step


@pytest.mark.parametrize("passes", [1, 4])
def test_a_drain_of_the_hung_group_ends_it_and_the_other_trains_on(hung_in, lighthouse, passes):
    agent = hung_in(passes)
    ask(lighthouse, "drain", group="1")
    without_agent = summary_when(lighthouse, lambda summary: not summary["groups"][1]["has_agent"])
    summary_when(lighthouse, lambda summary: summary["step"] > without_agent["step"] + 20)
    assert without_agent["groups"][1]["state"] == "left"
    ask(lighthouse, "stop")
    assert agent.wait(PATIENCE_S) == 0
    assert agent.stdout_path.read_text().count("hangs") == 1
