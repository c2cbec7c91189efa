"""Groups with equal weights may all be wrong. So these compare with one process on the CPU."""

import pytest
import torch

from tests.gpu import EMULATED
from tests.gpu.jobs import DEADLINE_S
from tests.support.kit.agents import script, start_agent

pytestmark = EMULATED

SCRIPT = """
import copy, os, sys, torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
import everstep as es

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
reference = nn.Sequential(nn.Linear(8, 512), nn.Tanh(), nn.Linear(512, 512), nn.Linear(512, 2))
net = copy.deepcopy(reference).cuda()
if sys.argv[1] == "parts":
    fully_shard(net[2])
    fully_shard(net)
# By step, group and rank.
batches = torch.randn(5, 2, 2, 4, 8)

def make_step(model, optimizer, x):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()

with es.Manager(backend="nccl") as manager:
    model = es.DistributedDataParallel(manager, net, ranks=sys.argv[1])
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    for step in manager.steps(len(batches)):
        x = batches[step, int(os.environ["REPLICA_GROUP_ID"]), dist.get_rank()]
        make_step(model, optimizer, x.cuda())

for x in batches:
    make_step(reference, torch.optim.SGD(reference.parameters(), lr=0.01), x)
for own, right in zip(net.parameters(), reference.parameters(), strict=True):
    whole = own.full_tensor() if sys.argv[1] == "parts" else own
    torch.testing.assert_close(whole.cpu(), right)
dist.destroy_process_group()
"""


@pytest.mark.parametrize("layout", ["parts", "copies"])
def test_two_groups_of_two_ranks_reach_the_weights_of_one_process(spawn, tmp_path, layout):
    options = ["--replica-groups", "2", "--nproc-per-node", "2", "--max-restarts", "0"]
    job = start_agent(spawn, tmp_path, *options, script(tmp_path, SCRIPT), layout, as_typed=True)
    assert job.wait(DEADLINE_S) == 0, job.output()
    assert "Traceback" not in job.stderr_path.read_text()


def test_a_kernel_that_is_not_emulated_fails():
    gates, state = torch.ones(1, 3, device="cuda"), torch.ones(1, 1, device="cuda")
    with pytest.raises(RuntimeError, match="not supported"):
        torch.ops.aten._thnn_fused_gru_cell(gates, gates, state)
