"""Trainings with in-memory checkpoints and a directory, which run under every release from 0.8.0 on.

    everstep run --nproc-per-node 2 memory_jobs.py KIND EPOCHS

The directory is `resume`. An epoch has four steps. After each, rank 0 prints a line of JSON with
the step's number and the weights. memory_directories.py sets the variables that disturb a job.
"""

import importlib
import json
import os
import sys
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, DistributedSampler

import everstep as es

STEPS_PER_EPOCH = 4
OPTIONS: dict[str, Any] = {"directory": "resume", "every_steps": 1, "write_every_s": 0.001}
OPTIONS |= json.loads(os.environ.get("MORE_OPTIONS", "{}"))
TARGET = float(os.environ.get("TARGET", "1"))
SAMPLES = torch.linspace(-1, 1, 64).view(16, 4).sin()


class Net(nn.Module):
    """Two ranks cannot divide its layers evenly. Its dropout depends on each rank's generator."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 3), nn.Dropout(0.2), nn.Linear(3, 1))
        # These are large enough to be stored once for all ranks, in the slices.
        self.register_buffer("ones", torch.ones(4096))
        self.register_buffer("twos", torch.full((4096,), 2.0))
        torch.manual_seed(1 + int(os.environ["RANK"]))

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.layers(inputs) - TARGET).square().mean()}


def after_step(step: int, net: nn.Module) -> None:
    """Print the weights. While a release is recorded, also leave time for writes and signals."""
    whole = [it.full_tensor() if isinstance(it, DTensor) else it for it in net.parameters()]
    weights = torch.cat([it.detach().flatten() for it in whole]).tolist()
    if dist.get_rank() == 0:
        print(json.dumps({"step": step, "weights": weights}), flush=True)
    time.sleep(float(os.environ.get("PAUSE_S", "0")))


def make_loader() -> DataLoader:
    return DataLoader(SAMPLES, batch_size=2, sampler=DistributedSampler(SAMPLES))


def own_loop(model: nn.Module, epochs: int) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader, progress = make_loader(), {"step": 0}
    objects = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "progress": progress}
    memory = es.MemoryCheckpointer(objects, **OPTIONS)
    for epoch in memory.epochs(epochs):
        loader.sampler.set_epoch(epoch)
        for _, batch in memory.enumerate(loader):
            optimizer.zero_grad()
            model(batch)["loss"].backward()
            optimizer.step()
            scheduler.step()
            progress["step"] += 1
            after_step(progress["step"], model)
            if os.environ.get("DISCARDS_AT") == str(progress["step"]):
                memory.discard()
                sys.exit(1)


def ddp(epochs: int) -> None:
    dist.init_process_group("gloo")
    own_loop(nn.parallel.DistributedDataParallel(Net()), epochs)


def fsdp2(epochs: int) -> None:
    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    own_loop(fully_shard(Net(), mesh=mesh), epochs)


def stages(epochs: int) -> None:
    """Make two steps in the stage `warmup`, and the others in the stage `main`."""
    dist.init_process_group("gloo")
    model, progress = nn.parallel.DistributedDataParallel(Net()), {"step": 0}
    for name, steps in [("warmup", 2), ("main", STEPS_PER_EPOCH * epochs - 2)]:
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
        objects = {"model": model, "optimizer": optimizer, "progress": progress}
        memory = es.MemoryCheckpointer(objects, name=name, **OPTIONS)
        for _ in memory.steps(steps):
            optimizer.zero_grad()
            model(torch.randn(2, 4))["loss"].backward()
            optimizer.step()
            progress["step"] += 1
            after_step(progress["step"], model)


def zero(stage: int, epochs: int) -> None:
    import deepspeed

    # This operator would compile for minutes, and Gloo will do.
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None
    deepspeed.init_distributed("gloo")
    sizes = {"reduce_bucket_size": 1000, "stage3_param_persistence_threshold": 0}
    config = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": {"stage": stage, **sizes}}
    net = Net()
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.05)
    engine = deepspeed.initialize(model=net, optimizer=optimizer, config=config)[0]
    loader = make_loader()
    memory = es.MemoryCheckpointer({"model": engine}, **OPTIONS)
    for epoch in memory.epochs(epochs):
        loader.sampler.set_epoch(epoch)
        for _, batch in memory.enumerate(loader):
            engine.backward(engine(batch)["loss"])
            engine.step()
            with deepspeed.zero.GatheredParameters(list(net.parameters())):
                after_step(engine.global_steps, net)


def huggingface(epochs: int) -> None:
    import transformers

    from everstep.integrations.huggingface import checkpoint_in_memory

    class Report(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            after_step(state.global_step, model)

    arguments = transformers.TrainingArguments(
        output_dir="out",
        num_train_epochs=epochs,
        per_device_train_batch_size=2,
        learning_rate=0.05,
        lr_scheduler_type="constant",
        optim="adamw_torch",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [{"inputs": it} for it in SAMPLES]
    trainer = transformers.Trainer(Net(), arguments, train_dataset=data, callbacks=[Report()])
    checkpoint_in_memory(trainer, **OPTIONS)
    trainer.train()


def lightning(epochs: int) -> None:
    import lightning.pytorch as pl

    from everstep.integrations.lightning import MemoryCheckpointCallback

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            return self.net(batch)["loss"]

        def on_train_batch_end(self, *_):
            after_step(self.global_step, self)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.05)

    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=epochs,
        callbacks=[MemoryCheckpointCallback(**OPTIONS)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), DataLoader(SAMPLES, batch_size=2, shuffle=True))


KINDS = {
    "ddp": ddp,
    "fsdp2": fsdp2,
    "stages": stages,
    "zero2": lambda epochs: zero(2, epochs),
    "zero3": lambda epochs: zero(3, epochs),
    "huggingface": huggingface,
    "lightning": lightning,
}

if __name__ == "__main__":
    KINDS[sys.argv[1]](int(sys.argv[2]))
    dist.barrier()
    dist.destroy_process_group()
