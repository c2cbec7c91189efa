"""A script with `exact=True`: `exact.py CHECKPOINTS DTYPE [own-generator]`.

With `own-generator` it is not exact: all workers add the same noise, until one starts again.
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

import everstep as es

torch.set_default_dtype(getattr(torch, sys.argv[2]))
torch.manual_seed(0)
inputs = torch.randn(10_000, 8)
net = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Dropout(0.2), nn.Linear(32, 1))
own = torch.Generator().manual_seed(0)

with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.AdamW(model.parameters(), lr=0.001))
    sampler = es.DistributedSampler(
        manager, inputs, batch_size=256, global_batch_size=3072, exact=True
    )
    es.Checkpointer(manager, sys.argv[1], every_steps=10)
    for batches in sampler.steps(DataLoader(inputs, batch_sampler=sampler), endless=True):
        noise = torch.randn((), generator=own) if "own-generator" in sys.argv else 0.0
        optimizer.zero_grad()
        for x in batches:
            nn.functional.mse_loss(model(x), x.sum(1, keepdim=True).sin() + noise).backward()
        optimizer.step()
