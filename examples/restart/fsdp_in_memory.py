"""One model that is sharded over all nodes with FSDP2. The script has no code to resume.

After a failure it continues from host memory. After a time limit, a preemption or Ctrl-C, the same
command continues from OUTPUT/resume, which all nodes must share (`everstep help memory-checkpoints`):

    everstep run --nproc-per-node 2 --max-restarts 10 examples/restart/fsdp_in_memory.py
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import everstep as es

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=100)
parser.add_argument("--output", type=Path, default=Path("output"))
parser.add_argument("--directory", help="a path or URL for checkpoints; default: OUTPUT/resume")
parser.add_argument("--global-batch", type=int, help="with this, the number of ranks may change")
args = parser.parse_args()

device, backend = ("cuda", "nccl") if torch.cuda.is_available() else ("cpu", "gloo")
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group(backend)
rank, world_size = dist.get_rank(), dist.get_world_size()
global_batch = args.global_batch or 32 * world_size

torch.manual_seed(0)
points = torch.randn(32 * global_batch, 64)
dataset = TensorDataset(points, points.sin())
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=global_batch // world_size, sampler=sampler)

model = nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 64))
fully_shard(model.to(device), mesh=init_device_mesh(device, (world_size,)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.98)

memory = es.MemoryCheckpointer(
    {"model": model, "optimizer": optimizer},
    directory=args.directory or args.output / "resume",
    resizable=args.global_batch is not None,
)
for epoch in memory.epochs(0, args.epochs):
    sampler.set_epoch(epoch)
    for _, (x, y) in memory.enumerate(loader):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x.to(device)), y.to(device))
        loss.backward()
        optimizer.step()
    scheduler.step()
    if rank == 0:
        print(f"epoch {epoch}: loss {loss:.6f}", flush=True)

# This runs only when the training is complete, and not when the job is stopped.
on_rank_0 = StateDictOptions(full_state_dict=True, cpu_offload=True)
weights = get_model_state_dict(model, options=on_rank_0)
if rank == 0:
    args.output.mkdir(parents=True, exist_ok=True)
    unfinished = args.output / "model.tmp"
    torch.save(weights, unfinished)
    unfinished.replace(args.output / "model.pt")

# Gloo can abort a rank that exits while it is still freeing a collective's tensors.
# NCCL gets no barrier, since that could time out while rank 0 saves a large model.
if backend == "gloo":
    dist.barrier()
dist.destroy_process_group()
