"""The gradients of groups of two ranks on emulated GPUs: their values after kills, and their memory."""

import pytest

from tests.gpu import EMULATED
from tests.gpu.jobs import DEADLINE_S
from tests.replica_groups.engine.ranks import known_gradients
from tests.support.kit.agents import script, start_agent

pytestmark = EMULATED
TWO_BY_TWO = ["--replica-groups", "2", "--nproc-per-node", "2"]

MEMORY = """
import os, sys, torch
from torch import nn
import everstep as es

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
net = nn.Sequential(*(nn.Linear(600, 600) for _ in range(3))).cuda()
size = sum(parameter.nbytes for parameter in net.parameters())
with es.Manager(backend="nccl") as manager:
    model = es.DistributedDataParallel(manager, net, gradient_as_bucket_view="views" in sys.argv)
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    for step in manager.steps(4):
        optimizer.zero_grad()
        loss = model(torch.ones(1, 600, device="cuda")).sum()
        sizes = [torch.cuda.memory_stats()["requested_bytes.all.current"] / size]
        loss.backward()
        sizes += [torch.cuda.memory_stats()["requested_bytes.all.current"] / size]
        optimizer.step()
print("models: {:.1f} after forward, {:.1f} after backward".format(*sizes))
"""

# The last parameter's bucket is small, and the others are large. Together they take every algorithm.
FULL_CACHE = """
import os, torch
import everstep as es

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.parts = torch.nn.ParameterList(torch.zeros(n) for n in (1 << 20, 1 << 20, 1 << 14))

    def forward(self):
        return sum(part.sum() for part in self.parts)

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
with es.Manager(backend="nccl") as manager:
    model = es.DistributedDataParallel(manager, Net().cuda(), bucket_cap_mb=0.05)
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    for step in manager.steps(3):
        optimizer.zero_grad()
        loss = model()
        if step == 0:
            # The activations leave the driver 20 MiB, and their memory stays in torch's cache.
            torch.empty(torch.cuda.mem_get_info()[0] - (20 << 20), dtype=torch.uint8, device="cuda")
        loss.backward()
        assert optimizer.step()
"""


def test_a_death_between_any_two_buckets_gives_all_ranks_the_right_average(spawn, tmp_path):
    known_gradients.order_deaths(tmp_path, known_gradients.MOMENTS)
    options = [*TWO_BY_TWO, "--max-restarts", "20"]
    program = ["-m", known_gradients.__name__, str(tmp_path), "2", "run_along"]
    job = start_agent(spawn, tmp_path, *options, *program)
    assert job.wait(3 * DEADLINE_S) == 0, job.output()
    assert not any(tmp_path.glob("*.death"))
    assert "AssertionError" not in job.stderr_path.read_text()


@pytest.mark.parametrize(("ranks", "way"), [(2, "default"), (1, "default"), (1, "views")])
def test_no_bucket_stays_in_the_forward_pass_and_no_second_slice_after_the_backward_pass(
    spawn, tmp_path, ranks, way
):
    options = ["--replica-groups", "2", "--nproc-per-node", str(ranks), "--max-restarts", "0"]
    job = start_agent(spawn, tmp_path, *options, script(tmp_path, MEMORY), way, as_typed=True)
    assert job.wait(DEADLINE_S) == 0, job.output()
    said = job.stdout_path.read_text()
    assert said.count("models: 1.0 after forward, 2.0 after backward") == 2 * ranks, said


def test_nccl_needs_no_memory_in_a_first_backward_pass_that_finds_none_left(spawn, tmp_path):
    options = [*TWO_BY_TWO, "--max-restarts", "0"]
    job = start_agent(spawn, tmp_path, *options, script(tmp_path, FULL_CACHE), as_typed=True)
    assert job.wait(DEADLINE_S) == 0, job.output()
