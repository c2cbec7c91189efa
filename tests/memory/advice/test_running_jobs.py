"""A running job whose resize would be refused keeps its size, or goes back to it."""

import contextlib
import os
import signal

import pytest

from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.memory.advice.jobs import DEADLINE_S
from tests.support import proc
from tests.support.kit.agents import stderr_of
from tests.support.waiting import wait_until

# The scheduler's pace depends on the number of ranks, which only the first step of a resize shows.
PACED_BY_BATCHES = """
    accumulation = BATCH // RANKS
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0)
    memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
    for index, x in memory.enumerate(make_loader(RANKS)):
        (loss_of(model, x) / accumulation).backward()
        scheduler.step()
        if (index + 1) % accumulation == 0:
            optimizer.step()
            optimizer.zero_grad()
            if index + 1 == 7 * accumulation:
                hold()
"""
ACCELERATED = """
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    ranks = accelerator.num_processes
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: {factor})
    optimizer, scheduler = accelerator.prepare(optimizer, scheduler)
    memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
    for epoch in memory.epochs(2):
        for index, x in memory.enumerate(make_loader()):
            train(model, optimizer, x)
            scheduler.step()
            if (epoch, index) == (0, 6):
                hold()
"""
# Only the warmup follows the ranks, but the source suggests that the whole schedule does.
MISJUDGED = ACCELERATED.format(factor="min(1, (count + ranks) / (2 * ranks)) * (1 - count / 100)")


def until(condition, agent):
    wait_until(lambda: condition() or not agent.is_alive(), DEADLINE_S)
    assert condition(), agent.output()


def finish(jobs, *agents):
    for agent in agents:
        assert agent.wait(DEADLINE_S) == 0, agent.output()
    jobs.log = stderr_of(agents[0])
    jobs.assert_undisturbed()


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(PACED_BY_BATCHES, id="a pace"),
        pytest.param(MISJUDGED, id="accelerate", marks=pytest.mark.extra),
    ],
)
def test_a_job_that_has_grown_goes_back_without_using_a_restart(training, lighthouse, source):
    jobs = training(source)
    first = jobs.add_node(lighthouse, last_call_s=0.1)
    until((jobs.folder / "held-0").exists, first)
    finish(jobs, first, jobs.add_node(lighthouse, last_call_s=0.1))
    assert jobs.log.count("the job goes back to 1 node") == 1
    assert "resuming from the stored checkpoint" not in jobs.log


@pytest.mark.soak
def test_a_job_that_has_shrunk_waits_for_a_node(training, lighthouse):
    jobs = training(PACED_BY_BATCHES)
    first, second = (jobs.add_node(lighthouse, last_call_s=60, restarts=1) for _ in range(2))
    until(lambda: len(list(jobs.folder.glob("held-*"))) == 2, first)
    for pid in (second.pid, *(it.pid for it in proc.descendants(second.pid))):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    (jobs.folder / "go").touch()
    until(lambda: "waiting for" in stderr_of(first).partition("goes back to 2 nodes")[2], first)
    finish(jobs, first, jobs.add_node(lighthouse, last_call_s=60, restarts=1))
    assert "resuming from the stored checkpoint" not in jobs.log


@pytest.mark.extra
def test_a_job_whose_schedule_does_not_follow_the_ranks_takes_a_node_as_a_spare(
    training, lighthouse
):
    jobs = training(ACCELERATED.format(factor="1 - count / 100"))
    first = jobs.add_node(lighthouse, last_call_s=0.1)
    until((jobs.folder / "held-0").exists, first)
    second = jobs.add_node(lighthouse, last_call_s=0.1)
    target = LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="default"))
    until(lambda: any(it["spares"] for it in job_status(target)["rendezvous"].values()), first)
    (jobs.folder / "go").touch()
    finish(jobs, first, second)
    assert "the job keeps its size, since" in jobs.log
    assert "resuming" not in jobs.log
