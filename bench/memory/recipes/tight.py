"""Has a large state and hardly any activations, so a second copy on the GPU would raise its peak."""

import kit
import torch

kit.setup()
loader, sampler = kit.token_loader()
with torch.device(kit.DEVICE):
    model = kit.GPT(1024, 4, 131072).bfloat16() if kit.DEVICE == "cuda" else kit.GPT()
optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for epoch in memory.epochs(3):
    sampler.set_epoch(epoch)
    for _, tokens in memory.enumerate(loader):
        model(tokens[:1].to(kit.DEVICE)).backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        kit.after_step(step)
kit.finish(model)
