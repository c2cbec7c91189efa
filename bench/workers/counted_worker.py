"""Two loops, which count the calls into Everstep's own code (bench/step_calls.py)."""

import collections
import json
import sys
from pathlib import Path
from types import FrameType

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import everstep as es

WARM_STEPS = 200
COUNTED_STEPS = 100
PACKAGE = str(Path(es.__file__).parent)

calls_by_file: collections.Counter[str] = collections.Counter()


def count(frame: FrameType, event: str, _: object) -> None:
    if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
        calls_by_file[frame.f_code.co_filename] += 1


def count_if_warm(step: int) -> None:
    sys.setprofile(count if WARM_STEPS <= step < WARM_STEPS + COUNTED_STEPS else None)


def write_counts(folder: Path) -> None:
    counts = {"calls": round(calls_by_file.total() / COUNTED_STEPS), "files": len(calls_by_file)}
    (folder / "counts.json").write_text(json.dumps(counts))


def native(folder: Path, net: nn.Module, dataset: TensorDataset) -> None:
    """The tutorial's loop, with a scheduler and `skip_nonfinite`."""
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, net)
        sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(sgd, gamma=0.9995)
        optimizer = es.Optimizer(manager, sgd, skip_nonfinite=True)
        sampler = es.DistributedSampler(manager, dataset, batch_size=8)
        batches = sampler.batches(DataLoader(dataset, batch_sampler=sampler), endless=True)
        es.Checkpointer(manager, folder / "checkpoints")
        for step in manager.steps(WARM_STEPS + COUNTED_STEPS + 1):
            count_if_warm(step)
            x, y = next(batches)
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            scheduler.step()
        if manager.is_main:
            write_counts(folder)


def converted(folder: Path, net: nn.Module, dataset: TensorDataset) -> None:
    """The README's loop."""
    manager = es.init_process_group("gloo")
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9))
    loader = DataLoader(dataset, batch_size=8, sampler=DistributedSampler(dataset))
    for _ in manager.epochs(0, 1):
        for step, (x, y) in manager.enumerate(loader):
            count_if_warm(step)
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
    if manager.is_main:
        write_counts(folder)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    torch.manual_seed(0)
    {"native": native, "converted": converted}[sys.argv[1]](
        Path(sys.argv[2]),
        nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 1)),
        TensorDataset(torch.randn(6400, 8), torch.randn(6400, 1)),
    )
