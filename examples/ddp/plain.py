"""Train a classifier with DDP, save it after each epoch, and resume from that file.

in_memory.py and replica_groups.py are this script in each of Everstep's two modes.
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=200)
parser.add_argument("--checkpoint", type=Path, default="checkpoint.pt")
args = parser.parse_args()

has_gpu = torch.cuda.is_available()
device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0"))) if has_gpu else "cpu"
dist.init_process_group("nccl" if has_gpu else "gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()

torch.manual_seed(0)
points = torch.randn(8192, 16)
labels = (points @ torch.randn(16, 10) + torch.randn(8192, 10)).argmax(dim=1)
dataset = TensorDataset(points, labels)
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=32, sampler=sampler)

model = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.002 * world_size, momentum=0.9)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.98)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
progress = {"steps": 0}

start_epoch = 0
if args.checkpoint.exists():
    saved = torch.load(args.checkpoint, map_location=device)
    for name, part in parts.items():
        part.load_state_dict(saved[name])
    progress.update(saved["progress"])
    start_epoch = saved["epoch"] + 1

for epoch in range(start_epoch, args.epochs):
    sampler.set_epoch(epoch)
    losses = []
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
        progress["steps"] += 1
    scheduler.step()
    total = torch.stack(losses).mean()
    dist.all_reduce(total)
    if rank == 0:
        print(f"epoch {epoch}: loss {total / world_size:.4f}", flush=True)
        # With the rename, a crash or a reader never meets half a file.
        unfinished = args.checkpoint.with_suffix(".tmp")
        state = {name: part.state_dict() for name, part in parts.items()}
        torch.save({"epoch": epoch, "progress": progress, **state}, unfinished)
        unfinished.replace(args.checkpoint)

dist.destroy_process_group()
