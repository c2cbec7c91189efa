"""A loop for two groups, of which group 0's GPU hangs just before Everstep copies from it or to it.

The second argument says before which copy. Group 1 says when it trains alone after that.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.gpu.worker import CYCLES_PER_S, GROUP, PAUSE_S

SAVE_EVERY = 30

folder, copy = Path(sys.argv[1]), sys.argv[2]
has_died, has_hung = folder / "died", folder / "hung"


def hang_gpu() -> None:
    has_hung.touch()
    torch.cuda._sleep(CYCLES_PER_S * 10**6)


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dataset = torch.rand(100_000, 4)
with es.Manager(backend="nccl") as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 1).cuda())
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
    average = {"weights": torch.zeros(4, device="cuda")}
    manager.register_state_dict_fn("average", average.update, lambda: average)
    sampler = es.DistributedSampler(manager, dataset, batch_size=1)
    loader = DataLoader(dataset, batch_sampler=sampler)
    if copy == "checkpoint":
        es.Checkpointer(manager, folder / "checkpoints", every_steps=SAVE_EVERY)
    for _ in sampler.epochs(1):
        if has_died.exists():
            hang_gpu()
        for x in sampler.batches(loader):
            had_hung = has_hung.exists()
            optimizer.zero_grad()
            model(x.cuda()).sum().backward()
            result = optimizer.step()
            if GROUP == 0 and result.step == SAVE_EVERY:
                if copy == "return":
                    has_died.touch()
                    signal.raise_signal(signal.SIGKILL)
                hang_gpu()
            if result.committed and result.participants == 1:
                if had_hung:
                    print("trains on", flush=True)
                time.sleep(PAUSE_S)
