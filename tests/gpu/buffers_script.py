"""A native loop whose rank 0 alone writes to a buffer once. With `ddp` it is a plain one."""

import json
import os
import sys

import torch
import torch.distributed as dist
from torch import nn

import everstep as es

WRITES_AT = 6
way = sys.argv[1]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
        self.register_buffer("gain", torch.ones(()))
        self.register_buffer("offset", torch.full((), rank + 1.0), persistent=False)

    def forward(self, x):
        return self.layers(x) * self.gain + self.offset


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
if way == "ddp":
    dist.init_process_group("nccl")
    rank = dist.get_rank()
else:
    manager = es.Manager(backend="nccl").start()
    manager.leave_with_script()
    rank = manager.rank
torch.manual_seed(0)
net = Net().cuda()
optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
if way == "ddp":
    model, steps = nn.parallel.DistributedDataParallel(net), range(14)
else:
    model, steps = es.DistributedDataParallel(manager, net, ranks="copies"), manager.steps(14)
    optimizer = es.Optimizer(manager, optimizer)
generator = torch.Generator().manual_seed(rank)
losses = []
for step in steps:
    if rank == 0 and step in (WRITES_AT, WRITES_AT + 4):
        buffer = net.gain if step == WRITES_AT else net.offset
        (buffer.data if way == "unseen" else buffer).add_(1)
    optimizer.zero_grad()
    loss = model(torch.randn(8, 4, generator=generator).cuda() + rank).square().mean()
    loss.backward()
    optimizer.step()
    losses.append(loss.item())
with torch.no_grad():
    losses.append(model.eval()(torch.ones(1, 4).cuda()).item())
os.write(1, f"{json.dumps({'event': 'end', 'rank': rank, 'losses': losses})}\n".encode())
if way == "ddp":
    dist.destroy_process_group()
