"""One model that is sharded over all nodes with DeepSpeed ZeRO-3. The script has no line of Everstep.

It resumes from its newest complete checkpoint. That is all that `everstep run` needs to restart it
(`everstep help run`). Without GPUs, set DS_ACCELERATOR=cpu. DeepSpeed then compiles
for some minutes at its first start.

    everstep run --nproc-per-node 2 --max-restarts 10 examples/restart/zero3.py
"""

import argparse
from pathlib import Path

import deepspeed
import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--save-every", type=int, default=20)
parser.add_argument("--checkpoints", default="checkpoints")
args = parser.parse_args()

deepspeed.init_distributed("nccl" if torch.cuda.is_available() else "gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.GELU(), torch.nn.Linear(64, 64))
engine, *_ = deepspeed.initialize(
    model=model,
    optimizer=torch.optim.AdamW(model.parameters(), lr=1e-3),
    config={
        "train_micro_batch_size_per_gpu": 32,
        "zero_optimization": {"stage": 3, "reduce_bucket_size": 100_000},
    },
)


def save(step):
    """Name a checkpoint in the file `latest` once all ranks have written it."""
    latest, tag = Path(args.checkpoints, "latest"), f"global_step{step}"
    # DeepSpeed would rewrite `latest` in place, and a kill could leave it empty.
    engine.save_checkpoint(args.checkpoints, tag, save_latest=False)
    if rank == 0:
        latest.with_suffix(".tmp").write_text(tag, encoding="utf-8")
        latest.with_suffix(".tmp").replace(latest)


resumed_from, _ = engine.load_checkpoint(args.checkpoints)
if resumed_from and rank == 0:
    print(f"resumed after step {engine.global_steps}")

for step in range(engine.global_steps + 1, args.steps + 1):
    # The batch depends only on the step and the rank, so a restart repeats the same ones.
    seeded = torch.Generator().manual_seed(step * world_size + rank)
    inputs = torch.randn(32, 64, generator=seeded).to(engine.device)
    loss = torch.nn.functional.mse_loss(engine(inputs), inputs.sin())
    engine.backward(loss)
    engine.step()
    if step % args.save_every == 0 or step == args.steps:
        save(step)
        if rank == 0:
            print(f"step {step}: loss {loss.item():.6f}")

# Gloo can abort a rank that exits while it is still freeing a collective's tensors.
dist.barrier()
dist.destroy_process_group()
