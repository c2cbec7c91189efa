"""Train a classifier with DDP, save it after each epoch, and resume from that file.

This is plain.py as a native loop, which trains on while a rank is down (`everstep help port`):

    everstep run --replica-groups auto --nproc-per-node 2 examples/ddp/replica_groups.py
"""

import argparse
import os
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import everstep as es

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=200)
parser.add_argument("--checkpoint", type=Path, default="checkpoint.pt")
args = parser.parse_args()

has_gpu = torch.cuda.is_available()
device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0"))) if has_gpu else "cpu"
if has_gpu:
    torch.cuda.set_device(device)
manager = es.Manager(backend="nccl" if has_gpu else "gloo").start()
manager.leave_with_script()
world_size = manager.world_size

torch.manual_seed(0)
points = torch.randn(8192, 16)
labels = (points @ torch.randn(16, 10) + torch.randn(8192, 10)).argmax(dim=1)
dataset = TensorDataset(points, labels)
sampler = es.DistributedSampler(manager, dataset, batch_size=32, global_batch_size=32 * world_size)
loader = DataLoader(dataset, batch_sampler=sampler)

model = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
model = es.DistributedDataParallel(manager, model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.002 * world_size, momentum=0.9)
optimizer = es.Optimizer(manager, optimizer)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.98)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
progress = {"steps": 0}
es.Checkpointer(manager, "checkpoints")

start_epoch = 0
if args.checkpoint.exists():
    saved = torch.load(args.checkpoint, map_location=device)
    for name, part in parts.items():
        part.load_state_dict(saved[name])
    progress.update(saved["progress"])
    start_epoch = saved["epoch"] + 1

for epoch in sampler.epochs(start_epoch, args.epochs):
    losses = []
    for batches in sampler.steps(loader):
        optimizer.zero_grad()
        for x, y in batches:
            loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
            loss.backward()
            losses.append(loss.detach())
        optimizer.step()
        progress["steps"] += 1
    scheduler.step()
    total = torch.stack(losses).mean()
    manager.allreduce(total, "avg").wait()
    if manager.is_main:
        print(f"epoch {epoch}: loss {total:.4f}", flush=True)
    state = {name: part.state_dict() for name, part in parts.items()}
    manager.save({"epoch": epoch, "progress": progress, **state}, args.checkpoint)
