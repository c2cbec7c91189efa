"""Trains in bfloat16 with fused AdamW, dropout, clipping, accumulation and loader workers.

An EMA and a random number generator are on the GPU.
"""

import copy

import kit
import torch

kit.setup()
loader, sampler = kit.token_loader(60, num_workers=2, pin_memory=kit.DEVICE == "cuda")
model = kit.GPT().to(kit.DEVICE)
ema = copy.deepcopy(model).requires_grad_(False)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)
noise = torch.Generator(kit.DEVICE).manual_seed(5)
total = torch.zeros((), device=kit.DEVICE)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for epoch in memory.epochs(2):
    sampler.set_epoch(epoch)
    for i, tokens in memory.enumerate(loader):
        tokens = tokens.to(kit.DEVICE, non_blocking=True)
        tokens = (
            tokens + (torch.rand(tokens.shape, generator=noise, device=kit.DEVICE) < 0.1)
        ) % 512
        with torch.autocast(kit.DEVICE, torch.bfloat16):
            loss = model(tokens)
        loss.backward()
        total += loss.detach()
        if i % 2:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            with torch.no_grad():
                torch._foreach_lerp_(list(ema.parameters()), list(model.parameters()), 0.01)
            step += 1
            kit.after_step(step)
kit.finish(model, ema, extra=total.item())
