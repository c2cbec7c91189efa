"""Trains in float16 with BatchNorm, channels_last, and a GradScaler that overflows now and then.

FUSED=1 uses the fused optimizer.
"""

import os

import kit
import torch
from torch import nn

kit.setup()
data = torch.utils.data.TensorDataset(torch.randn(480, 3, 16, 16), torch.randint(10, (480,)))
loader = torch.utils.data.DataLoader(data, 16, shuffle=True)
model = nn.Sequential(
    nn.Conv2d(3, 64, 3),
    nn.BatchNorm2d(64),
    nn.ReLU(),
    nn.Conv2d(64, 64, 3),
    nn.BatchNorm2d(64),
    nn.Flatten(),
    nn.Linear(64 * 144, 10),
)
model = nn.parallel.DistributedDataParallel(model.to(kit.DEVICE, memory_format=torch.channels_last))
optimizer = torch.optim.Adam(model.parameters(), 1e-3, fused=os.environ.get("FUSED") == "1")
scaler = torch.amp.GradScaler(kit.DEVICE, init_scale=2.0**20, growth_interval=3)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for _ in memory.epochs(3):
    for _, (x, y) in memory.enumerate(loader):
        optimizer.zero_grad()
        with torch.autocast(kit.DEVICE, torch.float16):
            loss = nn.functional.cross_entropy(
                model(x.to(kit.DEVICE, memory_format=torch.channels_last)), y.to(kit.DEVICE)
            )
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        step += 1
        kit.after_step(step)
kit.finish(model, extra=scaler.get_scale())
