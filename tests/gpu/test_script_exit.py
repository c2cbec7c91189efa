"""A Manager without a `with` block can still use its GPU when the process exits."""

import pytest

from tests.gpu import EMULATED
from tests.replica_groups.whole_jobs.conftest import start
from tests.support.kit.agents import script

__all__ = ["start"]

pytestmark = EMULATED

ENDS_AT_EXIT = """
import os
import torch
import everstep as es

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
manager = es.Manager(backend="nccl").start()
manager.leave_with_script()
model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 2).cuda())
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
es.Checkpointer(manager, "checkpoints")
for _ in manager.steps(3):
    model(torch.ones(2).cuda()).sum().backward()
    optimizer.step()
"""


@pytest.mark.cold
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_script_leaves_and_saves_at_its_exit(start, tmp_path, ranks):
    job = start(script(tmp_path, ENDS_AT_EXIT), ranks=ranks).wait()
    assert "Traceback" not in job.log, job.log
    assert list(tmp_path.glob("checkpoints/step-*3/.metadata")), job.log
