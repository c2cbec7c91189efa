"""A DDP script with dropout, a schedule and noise in its dataset. samples.py has its faults."""

import contextlib
import importlib
import itertools
import sys
import types

import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

import everstep as es
from tests.memory.scripts import wait_for_save
from tests.memory.skipping.samples import (
    BATCHES,
    RANK,
    WIDTH,
    WORLD_SIZE,
    Samples,
    loss_of,
    make_model,
    read_options,
    write_result,
)
from tests.support.loader_server import prepare_loader_server


class Stream(IterableDataset):
    def __iter__(self):
        return (dataset[index] for index in sampler)


class Kept(BatchSampler):
    def __iter__(self):
        batches = enumerate(super().__iter__(), dataset.epoch * BATCHES)
        return (batch for number, batch in batches if number not in options.removed)


def make_loader():
    if options.source == "stream":
        return DataLoader(Stream(), batch_size=size)
    kind = DataLoader
    if options.source == "stateful":
        kind = importlib.import_module("torchdata.stateful_dataloader").StatefulDataLoader
    if options.removed is not None:
        return kind(dataset, batch_sampler=Kept(sampler, size, False), num_workers=options.workers)
    return kind(dataset, batch_size=size, sampler=sampler, num_workers=options.workers)


def set_epoch(epoch):
    dataset.epoch = epoch


def plain_loops():
    def kept(loader):
        return (it for it in loader if it["number"][0] not in options.removed)

    def repeat(loader, **_):
        for epoch in itertools.count():
            set_epoch(epoch)
            yield from kept(loader)

    def numbered(loader):
        return ((int(it["number"][0]) % BATCHES, it) for it in kept(loader))

    return types.SimpleNamespace(epochs=range, steps=range, iter=repeat, enumerate=numbered)


def backward(batch, *, is_last):
    step = progress["steps"] + 1
    progress["trained"].append(int(batch["number"][0]))
    with contextlib.nullcontext() if is_last else model.no_sync():
        loss = loss_of(model, batch, options.events.get(str(step)), step)
        if options.guard == "finite" and not loss.isfinite():
            sys.exit(1)
        if options.guard == "spike" and loss > 100:
            raise RuntimeError(f"the loss is {loss:.0f}")
        (loss / options.accumulation).backward()


def make_step():
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    progress["steps"] += 1
    if options.events.get(str(progress["steps"])) == "bug after the step":
        raise KeyError("accuracy")
    if options.removed is None:
        wait_for_save(memory)


if __name__ == "__main__":
    options = read_options(
        loop="epochs", source="map", accumulation=1, workers=0, steps=20, guard=None, dropout=0.1
    )
    if options.workers:
        prepare_loader_server()
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(make_model(options.dropout))
    torch.manual_seed(100 + RANK)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 10))
    dataset = Samples(options)
    sampler = DistributedSampler(dataset, shuffle=False)
    size = WIDTH // WORLD_SIZE
    progress = {"steps": 0, "trained": []}

    loader = make_loader()
    if options.removed is None:
        objects = {
            "model": model,
            "optimizer": optimizer,
            "scheduler": scheduler,
            "progress": progress,
        }
        # Release 0.9 runs this script too, and does not know the argument.
        arguments = {name: it for name, it in options.memory.items() if it is not None}
        memory = es.MemoryCheckpointer(objects, **arguments)
    else:
        memory = plain_loops()

    if options.loop == "epochs":
        for epoch in memory.epochs(options.epochs):
            set_epoch(epoch)
            for index, batch in memory.enumerate(loader):
                is_last = (index + 1) % options.accumulation == 0 or index + 1 == BATCHES
                backward(batch, is_last=is_last)
                if is_last:
                    make_step()
    else:
        batches = memory.iter(loader, repeat=True, set_epoch=set_epoch)
        for _ in memory.steps(options.steps):
            for micro in range(1, options.accumulation + 1):
                backward(next(batches), is_last=micro == options.accumulation)
            make_step()
    write_result(model, progress["trained"], getattr(memory, "skipped", ()))
    dist.barrier()
