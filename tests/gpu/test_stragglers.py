"""The sampler times the GPUs under DDP, and leaves nothing behind."""

import json

from tests.gpu import EMULATED
from tests.launcher.observed_job import PATIENCE_S, lighthouse
from tests.launcher.workers.slow_jobs import SlowJob
from tests.support.waiting import wait_until

__all__ = ["lighthouse"]

pytestmark = EMULATED

# The hosts look alike, and only the fast GPU is ever idle.
SLOW_KERNEL = """
import os, pathlib, time
import torch
import torch.distributed as dist

is_slow = os.environ["NODE"] == "birch"
# torch chooses the GPU by this, and both nodes are on one machine.
os.environ["LOCAL_RANK"] = str(int(is_slow))
torch.cuda.set_device(int(is_slow))
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).cuda())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
marker = pathlib.Path(__file__).with_name(f"sampled-{os.getpid()}")
while True:
    torch.cuda._sleep(int((0.45 if is_slow else 0.2) * 1e9))
    time.sleep(0.32)
    loss = model(torch.ones(2, 4, device="cuda")).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    loss.item()
    marker.touch() if model.module.weight._post_accumulate_grad_hooks else marker.unlink(True)
"""


def test_a_slow_gpu_is_named_and_the_hook_is_removed_afterwards(
    spawn, tmp_path, lighthouse, monkeypatch
):
    job = SlowJob(spawn, tmp_path, lighthouse, monkeypatch)
    job.start(SLOW_KERNEL)
    command = job.begin("stragglers", "--json")
    wait_until(lambda: job.sampled_ranks() == 2, PATIENCE_S)
    assert command.wait(PATIENCE_S) == 0, command.output()
    result = json.loads(command.stdout_path.read_text())
    finding = result["finding"]
    assert (finding["node"], finding["place"]["cause"]) == ("birch", "gpu"), result
    assert result["clocks"].keys() == {"alder", "birch"}
    wait_until(lambda: job.sampled_ranks() == 0, PATIENCE_S)
    job.stop()
