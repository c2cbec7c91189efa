"""NCCL's flight recorder names the missing rank, although the others' hosts have run ahead."""

import signal

import pytest

from tests.gpu import EMULATED
from tests.launcher.observed_job import lighthouse
from tests.launcher.workers.hung_collective import DEADLINE_S, NAMES_LATE, start, wait_for
from tests.support.kit.agents import stderr_of

__all__ = ["lighthouse", "start"]

pytestmark = EMULATED

RUNS_AHEAD = """
if rank == 1:
    hang()
dist.all_reduce(torch.ones(4), group=group)
optimizer.step()
reduce()
"""


@pytest.mark.cold
def test_the_watchdogs_abort_counts_against_the_node_of_the_missing_rank(start):
    options = ("--max-restarts=3", "--max-node-failures=1")
    # By default the watchdog sleeps for a minute before it aborts.
    quick = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500"}
    healthy, faulty = start(RUNS_AHEAD, *options, timeout_s=15, backend="nccl", **quick)
    wait_for([healthy, faulty], f"died (a collective timed out: {NAMES_LATE})")
    assert faulty.wait(DEADLINE_S) == 92
    healthy.kill(signal.SIGTERM)
    healthy.wait(DEADLINE_S)
    assert "nodes admit node0" not in stderr_of(healthy)
