"""A script with in-memory checkpoints and a resume of its own. Its arguments name its mistakes."""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import everstep as es


def stream(start):
    for number in itertools.count(start):
        yield torch.randn(8, 8, generator=torch.Generator().manual_seed(4 * number + rank))


out = Path(os.environ.get("OUT", "."))
out.mkdir(exist_ok=True)
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(), torch.nn.Linear(8, 8))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
ema = {name: it.clone() for name, it in layers.state_dict().items()}
progress = {"step": 0}
# A lost integer would stop the resume itself, before a campaign could compare it.
tokens = 0.0
objects = {"model": model, "optimizer": optimizer, "progress": progress}
if "ema" not in sys.argv:
    objects["ema"] = ema
memory = es.MemoryCheckpointer(
    objects,
    directory=out / "resume" if "directory" in sys.argv else None,
    find_state="ema" not in sys.argv and "counter" not in sys.argv,
)
if not memory.restore() and (out / "last.pt").exists():
    weights, progress["step"] = torch.load(out / "last.pt")
    model.load_state_dict(weights)
start = progress["step"]
if "counter" not in sys.argv:
    tokens = 8.0 * start
batches = memory.iter(stream(start), seek="count" if "stream" in sys.argv else "none")
stepped_at = time.time()
for step in memory.steps(start, 60):
    batch = next(batches)
    optimizer.zero_grad()
    loss = (model(batch) - batch).square().mean()
    loss.backward()
    optimizer.step()
    for name, weight in layers.state_dict().items():
        ema[name].lerp_(weight, 0.1)
    tokens += len(batch)
    progress["step"] += 1
    stepped_at = time.time()
    if rank == 0 and step % 10 == 9:
        torch.save((model.state_dict(), progress["step"]), out / "last.tmp")
        (out / "last.tmp").replace(out / "last.pt")
if rank == 0:
    result = {"loss": loss.item(), "tokens": tokens, "at": stepped_at}
    (out / "result.json").write_text(json.dumps(result))
dist.destroy_process_group()
