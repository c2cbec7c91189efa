"""A script without a `with` block has finished if, and only if, it provably exits cleanly."""

import pytest
import torch

import everstep as es
from tests.launcher.observed_job import PATIENCE_S, lighthouse
from tests.replica_groups.checkpoints.training import saved
from tests.replica_groups.engine.rejoin_loops import DIES_AT, die_soon, train_on
from tests.support.kit.agents import ROOT, script, start_agent, stderr_of
from tests.support.kit.groups import Crash
from tests.support.kit.loop import wrap

__all__ = ["lighthouse"]

OLDER_GROUP = f"""
import contextlib, os, signal, sys, threading
import torch
import everstep as es
from tests.replica_groups.engine.rejoin_loops import train_on, train_until_joined
from tests.support.kit.loop import wrap

manager = es.Manager(lighthouse=sys.argv[1], job_id="job", replica_group_id=0, replica_groups=2)
manager.start().leave_with_script()
model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
print("started", flush=True)
train_until_joined(manager, model, optimizer, {DIES_AT})
"""
CATCHES_DRAIN = """
manager.drain()
with contextlib.suppress(es.GroupDrained):
    train_on(model, optimizer)
"""
HANDLES_SIGNAL = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
os.kill(os.getppid(), signal.SIGTERM)
threading.Event().wait()
"""


def does_rejoined_group_train_on(older, lighthouse):
    older.expect_line(lambda line: "started" in line, PATIENCE_S)
    place = {"lighthouse": lighthouse.url, "job_id": "job", "replica_groups": 2}
    with pytest.raises(Crash), es.Manager(replica_group_id=1, **place) as manager:
        die_soon(*wrap(manager, torch.nn.Linear(4, 1)))
    try:
        with es.Manager(replica_group_id=1, **place) as manager:
            return bool(train_on(*wrap(manager, torch.nn.Linear(4, 1))))
    except es.GroupDrained:
        return False
    finally:
        older.wait(PATIENCE_S)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("script_end", "is_clean"),
    [
        pytest.param("", True, id="end"),
        pytest.param("sys.exit(1)", False, id="exit 1", marks=pytest.mark.soak(release=True)),
        pytest.param("sys.exit(0)", True, id="exit 0", marks=pytest.mark.soak),
        pytest.param("raise ValueError", False, id="exception", marks=pytest.mark.soak),
        pytest.param(CATCHES_DRAIN, False, id="drain", marks=pytest.mark.soak),
        pytest.param(HANDLES_SIGNAL, False, id="signal", marks=pytest.mark.soak),
    ],
)
@pytest.mark.cold
def test_only_a_clean_exit_ends_a_rejoined_group(script_end, is_clean, spawn, tmp_path, lighthouse):
    path = script(tmp_path, OLDER_GROUP + script_end)
    options = ("--lighthouse", lighthouse.url, "--rdzv-id=node", "--no-standby", "--max-restarts=0")
    older = start_agent(spawn, tmp_path, *options, path, lighthouse.url)
    assert does_rejoined_group_train_on(older, lighthouse) != is_clean


ASKS_FOR_REQUEUE = """
import sys
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

manager = es.Manager()
manager.start().leave_with_script()
model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
es.Checkpointer(manager, sys.argv[1])
for _ in range(3):
    make_step(model, optimizer, torch.ones(2, 4))
sys.exit(99)
"""


def test_an_exit_code_of_the_scripts_own_loses_no_step(spawn, tmp_path):
    command = (script(tmp_path, ASKS_FOR_REQUEUE), str(tmp_path / "saved"))
    options = ("--standalone", "--replica-groups=1", "--no-standby", "--max-restarts=0")
    agent = start_agent(spawn, tmp_path, *options, *command)
    assert agent.wait(PATIENCE_S) != 0
    assert 3 in saved(tmp_path / "saved"), agent.output()


@pytest.mark.soak
@pytest.mark.cold
def test_without_the_launcher_no_exit_is_taken_for_clean_and_the_log_says_so(
    spawn, tmp_path, lighthouse
):
    path = script(tmp_path, OLDER_GROUP + "sys.exit(1)")
    older = spawn([path, lighthouse.url], env={"PYTHONPATH": str(ROOT)})
    assert does_rejoined_group_train_on(older, lighthouse)
    assert "it is not known whether its training has finished" in stderr_of(older)
