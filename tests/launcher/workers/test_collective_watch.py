"""An unchanged script hangs on two nodes, and every node names the rank and the collective."""

import re
import signal

import pytest

from everstep.link.operate import job_status
from tests.launcher.observed_job import lighthouse
from tests.launcher.workers.hung_collective import (
    DEADLINE_S,
    HANGS_AT,
    NAMES_LATE,
    SCRIPT,
    WAITING,
    WAITS_AT,
    start,
    wait_for,
)
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until
from tests.support.webhook import webhook

__all__ = ["lighthouse", "start"]


QUICK = "--ft-learned-timeout-floor=2"
LATE = "hang() if rank == 1 else reduce()"


@pytest.mark.soak(release=True)
def test_a_timeout_excludes_the_node_of_the_missing_rank_and_not_the_one_that_waited(start):
    healthy, faulty = start(LATE, "--max-restarts=3", "--max-node-failures=1", timeout_s=7)
    wait_for([healthy, faulty], f"died (a collective timed out: {NAMES_LATE})")
    assert faulty.wait(DEADLINE_S) == 92
    healthy.kill(signal.SIGTERM)
    healthy.wait(DEADLINE_S)
    assert "node node1 is excluded from the job" in stderr_of(faulty)
    assert "nodes admit node0" not in stderr_of(healthy)


@pytest.mark.soak
def test_a_timeout_that_follows_its_rank_to_a_spare_admits_the_first_node_again(
    spawn, tmp_path, lighthouse
):
    source = SCRIPT.format(fault=LATE, timeout_s=7, backend="gloo").replace('!= "0"', '== "2"')
    words = [f"--lighthouse={lighthouse.url}", "--rdzv-id=plain", "--nnodes=2", "--no-standby"]
    words += ["--max-restarts=3", "--max-node-failures=1", script(tmp_path, source, "train.py")]
    agents = [
        start_agent(spawn, tmp_path, f"--node-name=node{node}", *words, as_typed=True)
        for node in range(3)
    ]
    assert sorted(agent.wait(DEADLINE_S) for agent in agents) == [0, 0, 92]
    assert job_status(lighthouse)["excluded_nodes"] == {}


# This does what NCCL's watchdog does at a timeout: the collective returns, and the process aborts.
RELEASED = """
import contextlib, time
if rank == 1:
    hang()
with contextlib.suppress(RuntimeError):
    reduce()
time.sleep(5)
optimizer.step()
time.sleep(1)
os.abort()
"""


@pytest.mark.soak
def test_a_step_after_the_timeout_does_not_erase_the_diagnosis(start):
    healthy, faulty = start(RELEASED, "--max-restarts=3", "--max-node-failures=1", timeout_s=7)
    wait_for([healthy], f"died (a collective timed out: {NAMES_LATE})")
    assert faulty.wait(DEADLINE_S) == 92


@pytest.mark.soak
@pytest.mark.parametrize("options", [(), ("--restart-on-hang", "--hang-timeout=3")])
def test_without_a_recorder_a_stall_that_ends_the_workers_counts_against_no_node(start, options):
    limits = ("--max-restarts=2", "--max-node-failures=1")
    agents = start(RELEASED, *limits, *options, timeout_s=4, TORCH_FR_BUFFER_SIZE="0")
    assert [agent.wait(DEADLINE_S) for agent in agents] == [0, 0]


@pytest.mark.soak
def test_the_final_error_and_the_notification_name_the_missing_rank(start):
    with webhook() as hook:
        for agent in start(LATE, f"--notify={hook.url}", timeout_s=7):
            assert agent.wait(DEADLINE_S) == 1
            assert NAMES_LATE in re.findall("ERROR.*", stderr_of(agent))[-1]
        assert any(NAMES_LATE in post["text"] for post in hook.posts), hook.posts


THROUGH_PAIR = """
pair = dist.new_group([1, 3])
three = dist.new_group([0, 1, 2])
hang() if rank == 3 else reduce(group=pair if rank == 1 else three)
"""
# Gloo fails at once if data of the wrong size arrives, so each rank has to wait before it sends any.
OTHER_SIZE = "dist.broadcast(torch.ones(4 + rank), src=1 - rank, group=group)"
HANGS = {
    "late": (LATE, NAMES_LATE),
    "stopped": (
        "os.kill(os.getpid(), signal.SIGSTOP) if rank == 1 else reduce()",
        f"{WAITING}. Rank 1 on node1 does not answer",
    ),
    "holds the GIL": (
        "ctypes.PyDLL(None).pause() if rank == 1 else reduce()",
        f"{WAITING}. Rank 1 on node1 does not answer",
    ),
    "another collective": (
        "dist.barrier(group) if rank == 1 else reduce()",
        f"#31: rank 0 on node0 called all_reduce with Float[4] ({WAITS_AT}); rank 1 on node1 called barrier",
    ),
    "another size": (OTHER_SIZE, "rank 1 on node1 called broadcast with Float[5]"),
    "all have entered": (OTHER_SIZE.replace("4 + rank", "4"), "Every rank has entered it"),
    "a second group": (
        THROUGH_PAIR,
        f"Rank 1 is waiting in all_reduce #1 ({WAITS_AT}). Rank 3 on node1 has not reached it",
    ),
}


@pytest.mark.soak
@pytest.mark.parametrize("kind", HANGS)
def test_each_nodes_log_and_the_status_explain_the_hang(start, lighthouse, kind):
    fault, text = HANGS[kind]
    wait_for(start(fault, QUICK, f"--nproc-per-node={2 if fault is THROUGH_PAIR else 1}"), text)
    wait_until(lambda: text in job_status(lighthouse)["summary"]["why"], DEADLINE_S, every_s=0.2)


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "entries"), [("all have entered", "2000"), ("late", "0")])
def test_a_timeout_without_a_known_culprit_counts_against_no_node(start, kind, entries):
    options = (QUICK, "--max-restarts=1", "--max-node-failures=1")
    agents = start(HANGS[kind][0], *options, timeout_s=10, TORCH_FR_BUFFER_SIZE=entries)
    assert [agent.wait(DEADLINE_S) for agent in agents] == [0, 0]
    assert "restart 1 of 1" in stderr_of(agents[0])
    assert "stack of rank 1" in stderr_of(agents[1])


@pytest.mark.soak
def test_at_the_hang_timeout_only_the_missing_rank_is_ended(start):
    options = ("--restart-on-hang", "--hang-timeout=8", "--max-node-failures=1")
    healthy, faulty = start(LATE, *options)
    assert faulty.wait(DEADLINE_S) == 92
    wait_for([healthy], f"rank 1: hangs at {HANGS_AT}")
    assert "nodes admit node0" not in stderr_of(healthy)
