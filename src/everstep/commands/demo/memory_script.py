"""The training script of `everstep demo --mode memory`. It is an ordinary DDP script.

    everstep run --nproc-per-node 2 --max-restarts 1 -m everstep.commands.demo.memory_script DIRECTORY

Rank 0 prints a line of JSON after each step.
"""

import os
import sys
import time

import msgspec
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, Subset

import everstep as es
from everstep.commands.demo import print_line
from everstep.commands.demo.model import GPT, LEARNING_RATE, Windows

STEPS = 160
# The pause after each step stands for a larger model, and leaves the CPU to the agent.
PAUSE_S = 0.08
# Both two and three ranks can divide this.
GLOBAL_BATCH_SIZE = 12

Batch = tuple[torch.Tensor, torch.Tensor]


class StepReport(msgspec.Struct, frozen=True):
    step: int
    loss: float
    pid: int


def make_model() -> nn.Module:
    torch.manual_seed(0)
    # Each number of ranks adds the gradients in its own order. In float64 that hardly shows.
    return GPT(layers=1, width=48).double()


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)


def make_loader(rank: int, ranks: int) -> DataLoader[Batch]:
    data = Subset(Windows(), range(STEPS * GLOBAL_BATCH_SIZE))
    sampler: DistributedSampler[Batch] = DistributedSampler(data, ranks, rank)
    return DataLoader(data, GLOBAL_BATCH_SIZE // ranks, sampler=sampler)


def train_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> float:
    """Make one step, and return this rank's loss."""
    tokens, targets = batch
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), targets.flatten())
    loss.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    return loss.item()


def main() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    loader = make_loader(dist.get_rank(), dist.get_world_size())
    objects = {"model": model.module, "optimizer": optimizer}
    memory = es.MemoryCheckpointer(objects, every_steps=10, directory=sys.argv[1], resizable=True)
    for index, batch in memory.enumerate(loader):
        loss = train_step(model, optimizer, batch)
        if dist.get_rank() == 0:
            print_line(msgspec.json.encode(StepReport(index + 1, loss, os.getpid())).decode())
        time.sleep(PAUSE_S)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
