"""Each step captures its forward and backward pass anew. The optimizer runs from Python."""

import kit
import torch

kit.setup()
loader, sampler = kit.token_loader()
model = kit.GPT().cuda()
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
side = torch.cuda.Stream()
with torch.cuda.stream(side):
    model(torch.zeros(8, 33, dtype=torch.long, device="cuda")).backward()
torch.cuda.synchronize()
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for epoch in memory.epochs(2):
    sampler.set_epoch(epoch)
    for _, tokens in memory.enumerate(loader):
        tokens = tokens.cuda()
        optimizer.zero_grad()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=side):
            model(tokens).backward()
        graph.replay()
        optimizer.step()
        step += 1
        kit.after_step(step)
kit.finish(model)
