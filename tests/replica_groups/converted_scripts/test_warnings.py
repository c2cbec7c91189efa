"""A converted script is told what Everstep cannot make right."""

import pytest

from tests.support.kit.agents import script

STAGES = """
import os, time, torch
import everstep as es

manager = es.init_process_group("gloo", min_replicas=1)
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


@pytest.mark.soak
def test_rank_0_is_warned_before_it_repeats_the_code_between_two_loops(start, tmp_path):
    assert start(script(tmp_path, STAGES)).wait().log.count("between the loops again") == 1
