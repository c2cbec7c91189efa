"""A process that finds no GPU is kept out, and the others train on until it has one again."""

import pytest

from tests.gpu import EMULATED
from tests.replica_groups.whole_jobs.conftest import start
from tests.support.kit.agents import script

__all__ = ["start"]

pytestmark = EMULATED

# The rank in the first argument has no GPU in the attempts that the second lists.
SCRIPT = """
import json, os, sys, time
from pathlib import Path

rank = str(int(os.environ["REPLICA_GROUP_ID"]) * int(os.environ["WORLD_SIZE"]) + int(os.environ["RANK"]))
without_gpu = json.loads(sys.argv[2])
attempt = len(list(Path().glob(f"start-{rank}-*")))
Path(f"start-{rank}-{attempt}").touch()
if rank == sys.argv[1] and attempt in without_gpu:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""

import torch
import everstep as es

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
backend = "nccl" if device == "cuda" or sys.argv[3:] else "gloo"
manager = es.Manager(backend=backend).start()
manager.leave_with_script()
model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 2).to(device))
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
for step in manager.steps(100_000):
    if rank == sys.argv[1] and attempt < without_gpu[0] and step == 3:
        os.kill(os.getpid(), 9)
    optimizer.zero_grad()
    model(torch.ones(2, device=device)).sum().backward()
    optimizer.step()
    if step > 3 and manager.num_participants() == 2:
        break
    time.sleep(0.2)
weights = model.module.weight.tolist()
print(json.dumps({"event": "end", "weights": weights, "attempt": attempt}), flush=True)
"""
REFUSAL = "this replica group uses gloo, but the other groups use nccl"


@pytest.mark.parametrize(
    ("ranks", "arguments", "message"),
    [
        pytest.param(1, (0, [1, 2, 3]), REFUSAL, id="rank 0 after a restart"),
        pytest.param(1, (0, [1, 2, 3], "nccl"), "no GPU can be used here", id="no fallback"),
        pytest.param(1, (0, [0]), REFUSAL, id="rank 0 at the start"),
        pytest.param(2, (3, [1]), "ranks [1] of this replica group use gloo", id="within a group"),
    ],
)
def test_a_rank_without_its_gpu_is_refused_and_joins_later(
    start, tmp_path, ranks, arguments, message
):
    job = start("--no-standby", script(tmp_path, SCRIPT), *arguments, ranks=ranks).wait(150)
    assert message in job.log
    job.weights(2 * ranks)
    assert len(job.said("end", attempt=0)) == ranks, job.log
