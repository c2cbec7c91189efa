"""FSDP2 over replica groups that may die: each group of ranks holds one copy of the model, sharded.

Each node is a replica group. Run this on two nodes, or in two terminals with localhost for node0
(`everstep help run` shows how to make the token). Kill a worker, and its group comes back.

    everstep run --replica-groups auto --nnodes 2 --nproc-per-node 2 --token-file token \
        --rdzv-backend c10d --rdzv-endpoint node0:29400 examples/fsdp.py

It uses GPUs if there are any. Two terminals then need different CUDA_VISIBLE_DEVICES.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import everstep as es

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 1000


def main() -> None:
    device, backend = ("cuda", "nccl") if torch.cuda.is_available() else ("cpu", "gloo")
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    dist.init_process_group(backend)  # the ranks of this replica group
    mesh = init_device_mesh(device, (dist.get_world_size(),))

    torch.manual_seed(0)
    inputs = torch.randn(4096, 64)
    dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    layers = [torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.GELU()) for _ in range(4)]
    net = torch.nn.Sequential(*layers, torch.nn.Linear(64, 1)).to(device)
    for layer in layers:
        fully_shard(layer, mesh=mesh)
    fully_shard(net, mesh=mesh)

    with es.Manager(backend=backend) as manager:
        # This averages each rank's shard with the other groups.
        model = es.DistributedDataParallel(manager, net)
        optimizer = es.Optimizer(manager, torch.optim.AdamW(net.parameters(), lr=1e-3))
        sampler = es.DistributedSampler(manager, dataset, batch_size=32)
        batches = sampler.batches(DataLoader(dataset, batch_sampler=sampler), endless=True)
        for _ in manager.steps(STEPS):
            x, y = next(batches)
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(model(x.to(device)), y.to(device))
            loss.backward()
            torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
            result = optimizer.step()
            if result.step % 50 == 0 and dist.get_rank() == 0:
                what = f"loss {loss.item():.4f} groups {result.participants}"
                print(f"step {result.step} {what}", flush=True)


if __name__ == "__main__":
    main()
    dist.destroy_process_group()
