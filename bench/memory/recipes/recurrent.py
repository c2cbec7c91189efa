"""An LSTM with dropout between its layers. cuDNN keeps that dropout's state outside torch's generator.

With RESEED=1 each step derives that state from the generator, as the manual advises.
"""

import os

import kit
import torch

kit.setup()
loader = torch.utils.data.DataLoader(torch.randn(240, 12, 32), 8)
model = torch.nn.LSTM(32, 32, 2, dropout=0.3, batch_first=True).to(kit.DEVICE)
optimizer = torch.optim.Adam(model.parameters(), 1e-3)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for _ in memory.epochs(2):
    for _, x in memory.enumerate(loader):
        if os.environ.get("RESEED"):
            torch.cuda.set_rng_state(torch.cuda.get_rng_state())
        x = x.to(kit.DEVICE)
        optimizer.zero_grad()
        (model(x)[0] - x).square().mean().backward()
        optimizer.step()
        step += 1
        kit.after_step(step)
kit.finish(model)
