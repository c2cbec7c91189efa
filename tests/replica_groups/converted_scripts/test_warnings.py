"""A converted script is told what Everstep cannot make right."""

import pytest

from tests.support.kit.agents import script

GATHERS = """
import torch, torch.distributed as dist
import everstep as es
from tests.support.fakegpu.batch_norm import sync_batch_norm

manager = es.init_process_group("gloo", min_replicas={min_replicas})
net = torch.nn.Sequential(torch.nn.Linear(2, 2), sync_batch_norm(2, "cpu"))
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
own, parts = torch.ones(2), [torch.ones(2), torch.ones(2)]
for epoch in manager.epochs(3):
    dist.all_gather(parts, own)
    for i, x in manager.enumerate(torch.rand(4, 3, 2)):
        loss = model(x).sum()
        dist.all_gather_object([None, None], i)
        if epoch == 2:
            {call}
        loss.backward()
        dist.all_gather(parts, own)
        if i % 2:
            optimizer.step()
            optimizer.zero_grad()
            dist.all_gather(parts, own)
"""
CALLS = {
    "all_gather": "dist.all_gather(parts, own)",
    "scatter": "dist.scatter(own, None if manager.rank else parts)",
    "all_to_all": "dist.all_to_all_single(parts[0], own)",
}
STAGES = """
import os, time, torch
import everstep as es

manager = es.init_process_group("gloo")
model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
for steps in (2, 10**6):
    for step in manager.steps(steps):
        optimizer.zero_grad()
        model(torch.rand(2)).backward()
        if optimizer.step().participants == 2 and step > 5:
            break
        if (manager.rank, step) == (0, 3):
            os.kill(os.getpid(), 9)
        time.sleep(0.05)
"""


@pytest.mark.parametrize(
    "name", ["all_gather", *(pytest.param(it, marks=pytest.mark.soak) for it in list(CALLS)[1:])]
)
def test_only_an_exchange_of_tensors_before_backward_is_named(start, tmp_path, name):
    job = start(script(tmp_path, GATHERS.format(call=CALLS[name], min_replicas=1))).wait()
    (warning,) = [it for it in job.log.splitlines() if "wrong targets" in it]
    assert f"script.py:17: the script calls dist.{name}()" in warning
    assert "min_replicas=2" in warning


@pytest.mark.soak
def test_a_job_that_trains_only_with_all_ranks_may_gather(start, tmp_path):
    job = start(script(tmp_path, GATHERS.format(call=CALLS["all_gather"], min_replicas=2))).wait()
    assert "wrong targets" not in job.log


@pytest.mark.soak
def test_rank_0_is_warned_before_it_repeats_the_code_between_two_loops(start, tmp_path):
    assert start(script(tmp_path, STAGES)).wait().log.count("between the loops again") == 1
