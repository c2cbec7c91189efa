"""A script saves with torch.distributed.checkpoint, which divides the writing among the ranks."""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from tests.kit.agents import script
from tests.world.jobs import DEADLINE_S

SAVES = """
import os, signal, torch, torch.distributed.checkpoint as dcp, everstep as es

manager = es.init_process_group("gloo")
model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 4))
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
for step in manager.steps(2):
    if step == 1 and manager.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    dcp.save(model.state_dict(), checkpoint_id=f"divided-{step}")
    if manager.rank == 0:
        dcp.save(model.state_dict(), checkpoint_id=f"whole-{step}", no_dist=True)
"""


@pytest.mark.soak
@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_save_that_lacks_an_absent_ranks_share_is_logged_with_a_remedy(start, tmp_path):
    job = start("--max-restarts=0", script(tmp_path, SAVES))
    job.agents[0].wait(DEADLINE_S)
    assert job.log.count("no_dist=True") == 1, job.log
    assert "step 2] while ranks are away, dist.scatter()" in job.log

    state = {"module.weight": torch.empty(4, 4), "module.bias": torch.empty(4)}
    dcp.load(state, checkpoint_id="divided-0")
    dcp.load(state, checkpoint_id="whole-1")
    with pytest.raises(dcp.CheckpointException):
        dcp.load(state, checkpoint_id="divided-1")
