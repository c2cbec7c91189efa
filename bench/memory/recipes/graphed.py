"""The whole step is one CUDA graph, as in PyTorch's notes on CUDA graphs.

The graph also holds a learning rate, a sum of the losses, and an EMA that copies what it loads.
"""

import copy

import kit
import torch


class Average:
    def __init__(self, model):
        self.shadow = [it.detach().clone() for it in model.parameters()]

    @torch.no_grad()
    def update(self, model):
        torch._foreach_lerp_(self.shadow, list(model.parameters()), 0.1)

    def state_dict(self):
        return dict(enumerate(self.shadow))

    def load_state_dict(self, state):
        self.shadow = copy.deepcopy(list(state.values()))


def train():
    loss = model(static_tokens)
    loss.backward()
    optimizer.step()
    average.update(model)
    total.add_(loss.detach())


kit.setup()
loader, sampler = kit.token_loader()
model = kit.GPT().cuda()
optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(1e-3).cuda(), capturable=True)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
average = Average(model)
total = torch.zeros((), device="cuda")
static_tokens = torch.zeros(8, 33, dtype=torch.long, device="cuda")

side = torch.cuda.Stream()
side.wait_stream(torch.cuda.current_stream())
with torch.cuda.stream(side):
    for _ in range(3):
        optimizer.zero_grad()
        train()
torch.cuda.current_stream().wait_stream(side)
graph = torch.cuda.CUDAGraph()
optimizer.zero_grad()
with torch.cuda.graph(graph):
    train()

step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer, "average": average})
for epoch in memory.epochs(2):
    sampler.set_epoch(epoch)
    for _, tokens in memory.enumerate(loader):
        static_tokens.copy_(tokens)
        graph.replay()
        memory.step()
        scheduler.step()
        step += 1
        kit.after_step(step)
kit.finish(model, average, extra=total.item())
