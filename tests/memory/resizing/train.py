"""`train.py FOLDER OPTIONS` trains on any number of ranks, with the global batch of `Options`.

Each rank logs the samples of its steps. `undisturbed` gives the weights of the same training in a
single process, without Everstep.
"""

import dataclasses
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import everstep as es
from tests.memory.scripts import wait_for_save

SAMPLES = 96
BATCH = 12
STEPS_PER_EPOCH = SAMPLES // BATCH


@dataclasses.dataclass
class Options:
    kind: str = "ddp"
    # With these widths some shards are short, and some are empty.
    widths: tuple = (7, 50, 61, 1)
    epochs: int = 2
    # Without `batch_size`, a step is one batch. With it, a step has as many as make up BATCH.
    batch_size: int | None = None
    accumulates: bool = True
    loop: str = "epochs"
    seek: str = "auto"
    directory: str | None = "stored"
    resizable: bool = True
    every_steps: int = 2
    per_rank: dict | None = None
    # The ranks' meters differ from this step on.
    meters_from: int | None = None
    counts_batches: bool = False
    schedules_batches: bool = False
    # Rank 0 has the agent stop the job after this step.
    stop: int | None = None
    # After these steps, the ranks wait for the file "go-STEP" or for a stop.
    holds: tuple = ()
    # The ranks also wait once they have reached the step in the file "limit".
    has_limit: bool = False


class Meter:
    def __init__(self, device):
        self.name = "loss"
        self.total = torch.zeros((), device=device)
        self.count = 0


def make_data(options):
    generator = torch.Generator().manual_seed(0)
    sizes = (options.widths[0], options.widths[-1])
    columns = (torch.randn(SAMPLES, it, generator=generator, dtype=torch.float64) for it in sizes)
    return TensorDataset(torch.arange(SAMPLES), *columns)


def make_net(options, seed=0):
    torch.manual_seed(seed)
    pairs = zip(options.widths, options.widths[1:], strict=False)
    first, second, third = (nn.Linear(*it, dtype=torch.float64) for it in pairs)
    return nn.Sequential(first, nn.Tanh(), second, nn.Tanh(), third)


def make_groups(model):
    weights = [it for it in model.parameters() if it.ndim > 1]
    biases = [it for it in model.parameters() if it.ndim <= 1]
    groups = [{"params": weights}, {"params": biases, "weight_decay": 0.0}]
    return [it for it in groups if it["params"]]


def make_scheduler(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 10))


def update(net, optimizer, scheduler, in_step):
    factor = 0.5 + torch.rand((), generator=in_step, dtype=torch.float64).item()
    for parameter in net.parameters():
        parameter.grad *= factor
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()


def weights_of(net):
    whole = [it.full_tensor() if hasattr(it, "full_tensor") else it for it in net.parameters()]
    return torch.cat([it.flatten() for it in whole]).tolist()


def undisturbed(options):
    data = make_data(options)
    net = make_net(options)
    optimizer = torch.optim.AdamW(make_groups(net), lr=0.01)
    scheduler = make_scheduler(optimizer)
    in_step = torch.Generator().manual_seed(1)
    sampler = DistributedSampler(data, 1, 0, shuffle=options.loop != "stream")
    for epoch in range(options.epochs):
        sampler.set_epoch(epoch)
        for _, inputs, targets in DataLoader(data, BATCH, sampler=sampler):
            (net(inputs) - targets).square().mean().backward()
            update(net, optimizer, scheduler, in_step)
    return weights_of(net)


def parallelize(net, kind, device):
    """Return the model, and how many ranks read the same batches."""
    if kind in ("ddp", "zero"):
        return nn.parallel.DistributedDataParallel(net), 1
    if kind == "stages":
        del net[dist.get_rank()]
        return net, 1
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
    from torch.distributed.tensor import parallel

    if kind == "fsdp1":
        return FullyShardedDataParallel(net, device_id=device), 1
    world_size = dist.get_world_size()
    shape, names = (
        ((world_size,), ("a",)) if kind == "fsdp2" else ((world_size // 2, 2), ("a", "b"))
    )
    mesh = dist.init_device_mesh(device.type, shape, mesh_dim_names=names)
    if kind == "tp":
        styles = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
        parallel.parallelize_module(net, mesh["b"], styles)
    for part in (*net[::2], net):
        fully_shard(part, mesh=mesh["a"] if kind == "tp" else mesh)
    expert = torch.full((4,), float(dist.get_rank() // 2), device=device)
    if kind == "experts":
        expert = dist.tensor.DTensor.from_local(expert, mesh["b"], [dist.tensor.Shard(0)])
    if kind in ("experts", "plain experts"):
        net.expert = nn.Parameter(expert)
    return net, 2 if kind == "tp" else 1


class Training:
    def __init__(self, options):
        self.options = options
        self.rank = dist.get_rank()
        device = self.device = torch.device("cpu")
        if torch.cuda.is_available():
            device = self.device = torch.device("cuda", torch.cuda.current_device())
        # A later job has other initial weights, so all of them must be loaded.
        is_first = not list(Path().glob("steps-*"))
        dist.barrier()
        self.net = make_net(options, seed=0 if is_first else 1).to(device)
        self.model, self.copies = parallelize(self.net, options.kind, device)
        self.replicas = dist.get_world_size() // self.copies
        self.replica = self.rank // self.copies
        torch.manual_seed(100 + self.replica)
        self.in_step = torch.Generator().manual_seed(1)
        if options.kind == "zero":
            from torch.distributed.optim import ZeroRedundancyOptimizer

            groups = make_groups(self.model)
            self.optimizer = ZeroRedundancyOptimizer(groups, torch.optim.AdamW, lr=0.01)
        else:
            self.optimizer = torch.optim.AdamW(make_groups(self.model), lr=0.01)
        self.scheduler = make_scheduler(self.optimizer)
        self.size = options.batch_size or BATCH // self.replicas
        self.accumulation = BATCH // (self.size * self.replicas) if options.accumulates else 1
        self.data = make_data(options)
        self.progress = {"steps": 0, "samples": 0}
        self.meter = Meter(device)
        self.norm = nn.BatchNorm1d(options.widths[0], dtype=torch.float64, device=device)
        names = ("model", "optimizer", "scheduler", "in_step", "progress", "meter", "norm")
        objects = {name: getattr(self, name) for name in names}
        self.memory = es.MemoryCheckpointer(
            objects | ({"notes": {"by": "rank 0"}} if self.rank == 0 else {}),
            every_steps=options.every_steps,
            directory=options.directory,
            resizable=options.resizable,
            per_rank=options.per_rank,
        )
        started_at = torch.tensor(time.time_ns(), device=device)
        dist.broadcast(started_at, 0)
        self.log = Path(f"steps-{started_at.item()}-{self.rank}")
        self.seen = []

    def run(self):
        memory = self.memory
        sampler = DistributedSampler(self.data, self.replicas, self.replica)
        loader = DataLoader(self.data, self.size, sampler=sampler)
        if self.options.loop == "epochs":
            for epoch in memory.epochs(self.options.epochs):
                sampler.set_epoch(epoch)
                for index, batch in memory.enumerate(loader, seek=self.options.seek):
                    is_last = (index + 1) % self.accumulation == 0
                    self.backward(batch, is_last=is_last)
                    if is_last:
                        self.step(epoch)
            return
        memory.restore()
        if self.options.loop == "stream":
            batches = memory.iter(self.stream(self.progress["samples"]), seek=self.options.seek)
        else:
            batches = memory.iter(loader, repeat=True, set_epoch=sampler.set_epoch)
        for number in memory.steps(self.options.epochs * STEPS_PER_EPOCH):
            for index in range(self.accumulation):
                self.backward(next(batches), is_last=index + 1 == self.accumulation)
            self.step(number // STEPS_PER_EPOCH)

    def stream(self, position):
        while True:
            ids = position + self.replica + self.replicas * torch.arange(self.size)
            yield self.data[ids % SAMPLES]
            position += self.replicas * self.size

    def backward(self, batch, *, is_last):
        ids, inputs, targets = batch[0].tolist(), *(it.to(self.device) for it in batch[1:])
        losses = (self.model(inputs) - targets).square().mean(dim=1)
        (losses.mean() / self.accumulation).backward()
        self.seen += ids
        progress = self.progress
        progress["samples"] += len(ids) * self.replicas
        if self.options.counts_batches:
            progress["batches"] = progress.get("batches", 0) + 1
        if self.options.schedules_batches and not is_last:
            self.scheduler.step()
        if self.options.meters_from is not None and progress["steps"] >= self.options.meters_from:
            self.meter.total += sum(ids)
            self.meter.count += len(ids)
            progress["ids"] = progress.get("ids", []) + ids
            progress["largest"] = max(progress.get("largest", 0.0), losses.max().item())
            progress["last"] = float(ids[-1])
            progress["losses"] = [*progress.get("losses", []), losses.detach().mean()]
            self.norm(inputs)

    def step(self, epoch):
        wait_for_save(self.memory)
        update(self.model, self.optimizer, self.scheduler, self.in_step)
        self.progress["steps"] += 1
        step = self.progress["steps"]
        line = {"step": step, "epoch": epoch, "ranks": dist.get_world_size(), "ids": self.seen}
        line |= {"replica": self.replica, "noise": torch.rand((), device=self.device).item()}
        with self.log.open("a") as log:
            print(json.dumps(line | {"progress": self.progress}, default=float), file=log)
        self.seen = []
        if step == self.options.stop and self.rank == 0:
            os.kill(int(Path("agent").read_text()), signal.SIGTERM)
        if step == self.options.stop or step in self.options.holds:
            Path(f"at-{step}-{self.rank}-of-{dist.get_world_size()}").touch()
            self.wait(Path(f"go-{step}").exists)
        if self.options.has_limit:
            self.wait(lambda: step < int(Path("limit").read_text() or 0))

    def wait(self, condition):
        schedule = self.memory._session.saver.schedule
        while not condition() and schedule.stop_step == float("inf"):
            time.sleep(0.01)

    def finish(self):
        meter = self.meter
        result = {"weights": weights_of(self.net), "progress": self.progress}
        result["meter"] = [meter.name, meter.total.item(), meter.count]
        result["norm"] = int(self.norm.num_batches_tracked)
        Path(f"result-{self.rank}").write_text(json.dumps(result, default=float))
        dist.barrier()


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    if torch.cuda.is_available():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo")
    training = Training(Options(**json.loads(sys.argv[2])))
    training.run()
    training.finish()
    dist.destroy_process_group()
