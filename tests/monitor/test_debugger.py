"""A person sits in pdb for longer than every timeout, and no watcher takes that for a hang."""

import pytest

from everstep.core.member.group_messages import RankBeat
from everstep.core.member.group_reporter import GroupReporter
from everstep.core.messages import Activity, Heartbeat
from tests.support.kit.agents import script, start_agent, stderr_of

soak = pytest.mark.soak
DEADLINE_S = 120.0
# The person takes more than twice the timeouts below.
THINKS = "p __import__('time').sleep(7)"
OF_AGENT = "--ft-rank-section-timeouts=inspect:3"
OF_LIGHTHOUSE = ("--stuck-timeout=3", "--stuck-kill-timeout=4")

# Only after its first ten steps is a group subject to --stuck-timeout.
IN_GROUPS = """
import torch, everstep as es

with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
    for step in manager.steps(30):
        optimizer.zero_grad()
        loss = model(torch.ones(4)).sum()
        if step == 20 and manager.rank == manager.world_size - 1:
            with es.section("inspect"):
                print("stops", flush=True)
                breakpoint()
                continues = True
        loss.backward()
        assert optimizer.step().participants == 2
"""
WITHOUT_MANAGER = """
import pdb, threading, torch

optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
optimizer.step()
print("stops", flush=True)
pdb.set_trace()
print("hangs".upper(), flush=True)
threading.Event().wait()
"""


def debug(agent):
    agent.expect_line(lambda line: "stops" in line, DEADLINE_S)
    agent.send(f"{THINKS}\ncontinue")


def test_the_other_groups_wait_for_a_rank_in_pdb(spawn, tmp_path):
    options = ("--replica-groups=auto", "--nproc-per-node=2", "--max-restarts=0")
    path = script(tmp_path, IN_GROUPS)
    agent = start_agent(spawn, tmp_path, *options, OF_AGENT, *OF_LIGHTHOUSE, path)
    debug(agent)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert "(Pdb) None" in agent.stdout_path.read_text()


@pytest.mark.soak
def test_a_group_waits_for_its_follower_in_pdb(spawn, tmp_path):
    options = ("--replica-groups=2", "--nproc-per-node=2", "--max-restarts=0")
    path = script(tmp_path, IN_GROUPS)
    agent = start_agent(spawn, tmp_path, *options, OF_AGENT, *OF_LIGHTHOUSE, path)
    debug(agent)
    assert agent.wait(DEADLINE_S) == 0, agent.output()


@pytest.mark.soak
def test_restart_on_hang_spares_a_session_and_ends_a_hang_that_follows_it(spawn, tmp_path):
    options = ("--restart-on-hang", "--hang-timeout=3", "--max-restarts=0", "--no-standby")
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, WITHOUT_MANAGER))
    debug(agent)
    assert agent.wait(DEADLINE_S) == 1
    assert "HANGS" in agent.stdout_path.read_text(), agent.output()
    assert "no step for" in stderr_of(agent)


def test_a_rank_that_has_waited_for_a_session_in_torchs_collective_has_not_stalled():
    reporter = GroupReporter([1], now=0.0)
    reporter.beats[1] = RankBeat(Activity.COMPUTING, 600.0, "debugger")
    reporter.heartbeat(Heartbeat(activity=Activity.COMPUTING, activity_s=600.0), now=600.0)
    reporter.beats[1] = RankBeat(Activity.COMPUTING, 1.0)
    after = reporter.heartbeat(Heartbeat(activity=Activity.COMPUTING, activity_s=601.0), now=601.0)
    assert after.activity_s == 1.0
