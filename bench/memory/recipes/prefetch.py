"""A prefetcher that copies the next batch on a side stream, as in timm and NVIDIA's examples."""

import kit
import torch


class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        stream = torch.Stream(kit.DEVICE)
        ready = None
        for batch in self.loader:
            with stream:
                coming = batch.to(kit.DEVICE, non_blocking=True)
            if ready is not None:
                yield ready
            if kit.DEVICE == "cuda":
                torch.cuda.current_stream().wait_stream(stream)
                coming.record_stream(torch.cuda.current_stream())
            ready = coming
        yield ready


kit.setup()
loader, sampler = kit.token_loader(num_workers=2, pin_memory=kit.DEVICE == "cuda")
loader = Prefetcher(loader)
model = torch.nn.parallel.DistributedDataParallel(kit.GPT().to(kit.DEVICE))
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
step = 0
memory = kit.checkpointer({"model": model, "optimizer": optimizer})
for epoch in memory.epochs(2):
    sampler.set_epoch(epoch)
    for _, tokens in memory.enumerate(loader):
        optimizer.zero_grad()
        model(tokens).backward()
        optimizer.step()
        step += 1
        kit.after_step(step)
kit.finish(model)
