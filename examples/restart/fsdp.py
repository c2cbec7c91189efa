"""One model that is sharded over all nodes with FSDP2. The script has no line of Everstep.

It saves with torch.distributed.checkpoint, and resumes from its newest complete checkpoint. That is
all that `everstep run` needs to restart it (`everstep help run`):

    everstep run --nproc-per-node 2 --max-restarts 10 examples/restart/fsdp.py
"""

import argparse
import os
import shutil
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--save-every", type=int, default=20)
parser.add_argument("--checkpoints", type=Path, default=Path("checkpoints"))
args = parser.parse_args()

device, backend = ("cuda", "nccl") if torch.cuda.is_available() else ("cpu", "gloo")
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group(backend)
rank, world_size = dist.get_rank(), dist.get_world_size()

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.GELU(), torch.nn.Linear(64, 64))
fully_shard(model.to(device), mesh=init_device_mesh(device, (world_size,)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def state():
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments}


def saved_steps():
    return sorted(int(file.parent.name) for file in args.checkpoints.glob("[0-9]*/.metadata"))


def save(step):
    """Write under a temporary name, so that a kill never damages a complete checkpoint."""
    unfinished, finished = args.checkpoints / "unfinished", args.checkpoints / str(step)
    dcp.save(state(), checkpoint_id=unfinished)
    if rank == 0:
        # A step that is repeated after a restart may have its checkpoint already.
        if step not in saved_steps():
            shutil.rmtree(finished, ignore_errors=True)
            unfinished.rename(finished)
        for old in saved_steps()[:-2]:
            shutil.rmtree(args.checkpoints / str(old))
    dist.barrier()


done = max(saved_steps(), default=0)
if done:
    saved = state()
    dcp.load(saved, checkpoint_id=args.checkpoints / str(done))
    set_state_dict(
        model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"]
    )
    if rank == 0:
        print(f"resumed after step {done}")

for step in range(done + 1, args.steps + 1):
    # The batch depends only on the step and the rank, so a restart repeats the same ones.
    seeded = torch.Generator().manual_seed(step * world_size + rank)
    inputs = torch.randn(32, 64, generator=seeded).to(device)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sin())
    loss.backward()
    optimizer.step()
    if step % args.save_every == 0 or step == args.steps:
        save(step)
        if rank == 0:
            print(f"step {step}: loss {loss.item():.6f}")

# Gloo can abort a rank that exits while it is still freeing a collective's tensors.
dist.barrier()
dist.destroy_process_group()
