"""FSDP2 with mixed precision.

OFFLOAD=1 keeps the shards on the CPU, and ZERO=1 uses DDP with ZeroRedundancyOptimizer instead.
"""

import os

import kit
import torch
from torch.distributed import fsdp
from torch.distributed.optim import ZeroRedundancyOptimizer

kit.setup()
loader, sampler = kit.token_loader()
model = kit.GPT().to(kit.DEVICE)
if os.environ.get("ZERO"):
    model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-3)
else:
    offload = fsdp.CPUOffloadPolicy() if os.environ.get("OFFLOAD") else fsdp.OffloadPolicy()
    for module in (*model.blocks, model):
        fsdp.fully_shard(
            module,
            mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32),
            offload_policy=offload,
        )
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for epoch in memory.epochs(2):
    sampler.set_epoch(epoch)
    for _, tokens in memory.enumerate(loader):
        optimizer.zero_grad()
        model(tokens.to(kit.DEVICE)).backward()
        optimizer.step()
        step += 1
        kit.after_step(step)
kit.finish(model)
