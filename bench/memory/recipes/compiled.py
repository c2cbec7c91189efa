"""torch.compile. MODE=reduce-overhead adds CUDA graphs, and COMPILE_OPTIMIZER=1 compiles the optimizer's step too."""

import os

import kit
import torch

kit.setup()
loader, sampler = kit.token_loader()
model = kit.GPT(layers=1).to(kit.DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(1e-3))
model = torch.compile(model, mode=os.environ.get("MODE"))
update = (
    torch.compile(lambda: optimizer.step())
    if os.environ.get("COMPILE_OPTIMIZER")
    else optimizer.step
)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for epoch in memory.epochs(2):
    sampler.set_epoch(epoch)
    for _, tokens in memory.enumerate(loader):
        optimizer.zero_grad()
        loss = model(tokens.to(kit.DEVICE))
        loss.backward()
        update()
        step += 1
        kit.after_step(step)
    print(f"epoch {epoch}: loss {loss.item():.4f}")
kit.finish(model)
