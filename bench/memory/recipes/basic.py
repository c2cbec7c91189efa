"""Plain DDP with Muon and AdamW, for the faults.

BAD=label or BAD=nan spoils one batch, which the run under torchrun leaves out.
"""

import os

import kit
import torch

BAD = os.environ.get("BAD")
kit.setup()
loader, sampler = kit.token_loader(60)
spoiled = loader.dataset[list(sampler)[36 * 8]].clone()
model = torch.nn.parallel.DistributedDataParallel(
    kit.GPT(dropout=0.0 if BAD else 0.1).to(kit.DEVICE)
)
muon = torch.optim.Muon([it for it in model.module.blocks.parameters() if it.ndim == 2], 1e-3)
optimizer = torch.optim.AdamW(
    [it for name, it in model.named_parameters() if it.ndim < 2 or "blocks" not in name], 1e-3
)
options = {"max_skips": 2} if BAD else {}
memory = kit.checkpointer(
    {"model": model, "optimizer": optimizer, "muon": muon}, directory="resume", **options
)
for i, tokens in memory.enumerate(loader):
    is_bad = BAD and torch.equal(tokens[0], spoiled)
    if is_bad and kit.IS_PLAIN:
        continue
    if is_bad and BAD == "label":
        tokens[0, -1] = 600
    model.zero_grad()
    loss = model(tokens.to(kit.DEVICE))
    (loss * (float("nan") if is_bad and BAD == "nan" else 1.0)).backward()
    optimizer.step()
    muon.step()
    kit.after_step(i + 1)
kit.finish(model)
