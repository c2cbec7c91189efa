"""The gradients of groups of two ranks on emulated GPUs: their values after kills, and their memory."""

from tests.engine.ranks import known_gradients
from tests.gpu import EMULATED
from tests.gpu.jobs import DEADLINE_S
from tests.kit.agents import script, start_agent

pytestmark = EMULATED
TWO_BY_TWO = ["--replica-groups", "2", "--nproc-per-node", "2"]

MEMORY = """
import os, torch
from torch import nn
import everstep as es

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
net = nn.Sequential(*(nn.Linear(600, 600) for _ in range(3))).cuda()
size = sum(parameter.nbytes for parameter in net.parameters())
with es.Manager(backend="nccl") as manager:
    model = es.DistributedDataParallel(manager, net)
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


def test_a_death_between_any_two_buckets_gives_all_ranks_the_right_average(spawn, tmp_path):
    known_gradients.order_deaths(tmp_path, known_gradients.MOMENTS)
    options = [*TWO_BY_TWO, "--max-restarts", "20"]
    program = ["-m", known_gradients.__name__, str(tmp_path), "2", "run_along"]
    job = start_agent(spawn, tmp_path, *options, *program)
    assert job.wait(3 * DEADLINE_S) == 0, job.output()
    assert not any(tmp_path.glob("*.death"))
    assert "AssertionError" not in job.stderr_path.read_text()


def test_copies_hold_no_bucket_in_the_forward_pass_and_only_their_slice_twice(spawn, tmp_path):
    options = [*TWO_BY_TWO, "--max-restarts", "0"]
    job = start_agent(spawn, tmp_path, *options, script(tmp_path, MEMORY), as_typed=True)
    assert job.wait(DEADLINE_S) == 0, job.output()
    said = job.stdout_path.read_text()
    assert said.count("models: 1.0 after forward, 2.5 after backward") == 4, said
