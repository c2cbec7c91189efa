"""A script handles SIGTERM itself, and one of its two nodes gets a notice."""

import pytest

from tests.replica_groups.whole_jobs.jobs import DEADLINE_S
from tests.support.kit.agents import script

soak = pytest.mark.soak
WARNING = "has its own SIGTERM handler"

# The last rank signals its agent in step 3, and waits until the agent has passed that on.
SCRIPT = """
import os, signal, sys, threading, time
import torch
import everstep as es

reaction = sys.argv[1]
has_notice = threading.Event()
with es.Manager() as manager:
    signal.signal(signal.SIGTERM, lambda *_: has_notice.set())
    model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
    for step in manager.steps(4 if reaction == "none" else 100):
        optimizer.zero_grad()
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        if step == 3 and manager.rank == manager.world_size - 1:
            time.sleep(0.2)  # its group's leader begins the reduction first
            os.kill(os.getppid(), signal.SIGTERM)
            has_notice.wait()
        must_stop = torch.tensor(int(has_notice.is_set() and reaction != "none"))
        if reaction != "alone":
            manager.allreduce(must_stop, "max").wait()
        if must_stop or step == 10:
            break
"""


def run(start, tmp_path, *arguments, ranks=1):
    """Return the job and its nodes' exit codes."""
    path = script(tmp_path, SCRIPT)
    notify = f"--notify=cat >> {tmp_path / 'told'}"
    job = start(notify, path, *arguments, ranks=ranks, on_nodes=True)
    return job, sorted(agent.wait(DEADLINE_S) for agent in job.agents)


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=soak)])
def test_the_first_step_warns_and_a_job_that_the_notice_ends_is_not_finished(
    start, tmp_path, ranks
):
    job, codes = run(start, tmp_path, "together", ranks=ranks)
    assert codes == [92, 92], job.log
    (warning,) = (line for line in job.log.splitlines() if WARNING in line)
    assert "step 1]" in warning
    assert "es.Checkpointer" in warning
    assert "left its loop early" in job.log
    assert "the job has finished" not in (tmp_path / "told").read_text()


@soak
@pytest.mark.parametrize("reaction", ["alone", "none"])
def test_a_job_that_trains_on_or_reaches_its_end_after_a_notice_is_finished(
    start, tmp_path, reaction
):
    job, codes = run(start, tmp_path, reaction)
    assert codes == [0, 92], job.log
