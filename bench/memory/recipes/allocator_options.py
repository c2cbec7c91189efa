"""The script sets the allocator's options above its imports. A restart must keep them."""

import os

os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"

import kit
import torch

kit.setup()
loader, sampler = kit.token_loader(num_workers=2, pin_memory=True, persistent_workers=True)
model = torch.nn.parallel.DistributedDataParallel(kit.GPT().cuda())
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for epoch in memory.epochs(8):
    sampler.set_epoch(epoch)
    for _, tokens in memory.enumerate(loader):
        optimizer.zero_grad()
        model(tokens.cuda()).backward()
        optimizer.step()
        step += 1
        kit.after_step(step)
kit.finish(model, extra=torch.cuda.memory_snapshot()[0]["is_expandable"])
