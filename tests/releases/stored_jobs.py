"""Small jobs that a release stops half way, and that each later release must resume.

    python stored_jobs.py KIND FOLDER STEPS

Trains until step STEPS, from what FOLDER holds if anything, and leaves its state there. The last
line is what the job has come to, as JSON. Each kind uses only what its release had documented.
"""

import inspect
import json
import random
import sys
from collections.abc import Iterable
from pathlib import Path

import numpy
import torch
import torch.distributed.checkpoint as dcp
from torch.utils.data import DataLoader, TensorDataset

import everstep as es

SAMPLES = 40
BATCH_SIZE = 4
HAS_CHECKPOINTER = "Checkpointer" in es.__all__


def seeded_model() -> torch.nn.Module:
    for seed in (torch.manual_seed, random.seed, numpy.random.seed):
        seed(0)
    # A bias before BatchNorm would have only rounding errors as its gradient, which Adam magnifies.
    linear = torch.nn.Linear(4, 4, bias=False)
    return torch.nn.Sequential(linear, torch.nn.BatchNorm1d(4), torch.nn.Tanh())


def samples() -> TensorDataset:
    return TensorDataset(torch.arange(SAMPLES * 4.0).reshape(SAMPLES, 4).sin())


def noisy_loss(model: torch.nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    """The loss depends on all three generators, so the weights show whether they were restored."""
    noise = torch.rand(4) + random.random() + numpy.random.rand()
    return (model(inputs) - noise).square().mean()


def outcome(net: torch.nn.Module, **counts: object) -> dict[str, object]:
    values = [tensor.flatten().double() for tensor in net.state_dict().values()]
    return {"weights": torch.cat(values).tolist(), **counts}


class Job:
    """A model with buffers, an optimizer with state, a schedule, a sampler and the generators."""

    def __init__(self) -> None:
        self.net = seeded_model()
        self.manager = es.Manager()
        self.model = es.DistributedDataParallel(self.manager, self.net)
        self.adamw = torch.optim.AdamW(self.net.parameters(), lr=0.05)
        self.schedule = torch.optim.lr_scheduler.StepLR(self.adamw, step_size=4, gamma=0.5)
        self.optimizer = es.Optimizer(self.manager, self.adamw, schedulers=[self.schedule])
        self.rng = es.RngState(self.manager) if HAS_CHECKPOINTER else es.RngState()

    def with_sampler(self) -> Iterable[list[torch.Tensor]]:
        self.sampler = es.DistributedSampler(self.manager, samples(), batch_size=BATCH_SIZE)
        # A loader draws a seed whenever it begins, so it gets a generator of its own.
        loader = DataLoader(samples(), batch_sampler=self.sampler, generator=torch.Generator())
        return self.sampler.batches(loader)

    @property
    def parts(self) -> dict[str, object]:
        names = ("manager", "model", "optimizer", "schedule", "sampler", "rng")
        return {name: getattr(self, name) for name in names}

    def states(self) -> dict[str, object]:
        return {name: part.state_dict() for name, part in self.parts.items()}

    def load(self, states: dict[str, object]) -> None:
        for name, part in self.parts.items():
            part.load_state_dict(states[name])

    def train(self, batches: Iterable[list[torch.Tensor]], steps: int) -> dict[str, object]:
        self.manager.start_step()
        first_step = self.manager.current_step()
        for (inputs,) in batches:
            self.optimizer.zero_grad()
            noisy_loss(self.model, inputs).backward()
            if self.optimizer.step().step == steps:
                break
        batches_committed = self.manager.batches_committed()
        return outcome(self.net, first_step=first_step, batches=batches_committed)


def by_torch_save(folder: Path, steps: int) -> dict[str, object]:
    job, file = Job(), folder / "checkpoint.pt"
    batches = job.with_sampler()
    if file.exists():
        job.load(torch.load(file, weights_only=False))
    with job.manager:
        result = job.train(batches, steps)
        torch.save(job.states(), file)
    return result


def by_dcp(folder: Path, steps: int) -> dict[str, object]:
    job = Job()
    batches = job.with_sampler()
    if (folder / ".metadata").exists():
        # The optimizer needs a state that can be filled.
        for parameter in job.net.parameters():
            parameter.grad = torch.zeros_like(parameter)
        job.adamw.step()
        dcp.load(job.parts, checkpoint_id=folder)
    with job.manager:
        result = job.train(batches, steps)
        dcp.save(job.states(), checkpoint_id=folder)
    return result


def by_checkpointer(folder: Path, steps: int) -> dict[str, object]:
    job = Job()
    batches = job.with_sampler()
    seen = {"counts": numpy.zeros(2000, numpy.int32)}
    job.manager.register_state_dict_fn("seen", seen.update, lambda: seen)

    def counted() -> Iterable[list[torch.Tensor]]:
        for batch in batches:
            seen["counts"] += 1
            yield batch

    with job.manager:
        es.Checkpointer(job.manager, folder, every_steps=1000)
        return job.train(counted(), steps) | {"seen": int(seen["counts"].sum())}


def of_a_stream(folder: Path, steps: int) -> dict[str, object]:
    job = Job()
    shards = [TensorDataset(part) for part in samples().tensors[0].chunk(2)]
    loader = es.ShardedLoader(
        job.manager,
        shards,
        lambda shard: DataLoader(shard, batch_size=BATCH_SIZE, generator=torch.Generator()),
    )
    with job.manager:
        es.Checkpointer(job.manager, folder, every_steps=1000)
        return job.train(loader, steps)


def of_diloco(folder: Path, steps: int) -> dict[str, object]:
    net = seeded_model()
    with es.Manager() as manager:
        adamw = torch.optim.AdamW(net.parameters(), lr=0.05)
        diloco = es.DiLoCo(manager, net, adamw, sync_every=2)
        es.Checkpointer(manager, folder, every_steps=1000)
        manager.start_step()
        first_step = manager.current_step()
        while manager.current_step() < steps:
            adamw.zero_grad()
            (net(samples().tensors[0]) - 0.5).square().mean().backward()
            diloco.step()
    return outcome(net, first_step=first_step)


def of_an_exact_run(folder: Path, steps: int) -> dict[str, object]:
    job = Job()
    sampler = es.DistributedSampler(
        job.manager, samples(), batch_size=BATCH_SIZE, global_batch_size=2 * BATCH_SIZE, exact=True
    )
    loader = DataLoader(samples(), batch_sampler=sampler)
    with job.manager:
        es.Checkpointer(job.manager, folder, every_steps=1000)
        job.manager.start_step()
        first_step = job.manager.current_step()
        for _ in sampler.epochs(2):
            for batches in sampler.steps(loader):
                job.optimizer.zero_grad()
                for (inputs,) in batches:
                    (job.model(inputs) - torch.rand(4)).square().mean().backward()
                if job.optimizer.step().step == steps:
                    return outcome(job.net, first_step=first_step, is_exact=sampler.is_exact)
    raise AssertionError("the epochs are too short")


def of_accelerate(folder: Path, epochs: int) -> dict[str, object]:
    from accelerate import Accelerator

    from everstep.integrations.accelerate import prepare

    net, accelerator = seeded_model(), Accelerator(cpu=True)
    manager = prepare(accelerator)
    adamw = torch.optim.AdamW(net.parameters(), lr=0.05)
    loader = DataLoader(samples(), batch_size=BATCH_SIZE, shuffle=True)
    model, optimizer, loader = accelerator.prepare(net, adamw, loader)
    if (folder / "everstep.json").exists():
        accelerator.load_state(folder)
    trained = []
    for epoch in loader.epochs(epochs):
        trained.append(epoch)
        for (inputs,) in loader:
            accelerator.backward((model(inputs) - 0.5).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    accelerator.save_state(folder)
    last_step = manager.current_step()
    accelerator.end_training()
    return outcome(net, first_step=trained[0], last_step=last_step)


def of_huggingface(folder: Path, steps: int) -> dict[str, object]:
    from transformers import Trainer, TrainingArguments

    from everstep.integrations.huggingface import prepare

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net, self.calls = seeded_model(), 0

        def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
            self.calls += 1
            return {"loss": (self.net(inputs) - 0.5).square().mean()}

    arguments = TrainingArguments(
        output_dir=str(folder),
        max_steps=steps,
        save_steps=steps,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=0.05,
        lr_scheduler_type="constant",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    model, dataset = Model(), [{"inputs": inputs} for (inputs,) in samples()]
    trainer = Trainer(model=model, args=arguments, train_dataset=dataset)
    prepare(trainer)
    trainer.train(resume_from_checkpoint=True)
    return outcome(model.net, first_step=steps - model.calls)


def of_lightning(folder: Path, steps: int) -> dict[str, object]:
    import lightning

    from everstep.integrations.lightning import EverstepStrategy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net, self.calls = seeded_model(), 0

        def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
            self.calls += 1
            return (self.net(batch[0]) - 0.5).square().mean()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=0.05)

    class Saves(lightning.Callback):
        def on_train_batch_end(self, trainer: lightning.Trainer, *_: object) -> None:
            if trainer.global_step == steps:
                trainer.save_checkpoint(file)

    module, file = Module(), folder / "last.ckpt"
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(
        strategy=EverstepStrategy(), accelerator="cpu", max_steps=steps, callbacks=Saves(), **quiet
    )
    loader = DataLoader(samples(), batch_size=BATCH_SIZE, shuffle=True)
    trainer.fit(module, loader, ckpt_path=file if file.exists() else None)
    return outcome(module.net, first_step=steps - module.calls)


OWN_LOOPS = {"torch-save": by_torch_save, "dcp": by_dcp}
if HAS_CHECKPOINTER:
    OWN_LOOPS |= {"checkpointer": by_checkpointer, "stream": of_a_stream, "diloco": of_diloco}
if "exact" in inspect.signature(es.DistributedSampler).parameters:
    OWN_LOOPS |= {"exact": of_an_exact_run}
TRAINERS = {"accelerate": of_accelerate, "huggingface": of_huggingface, "lightning": of_lightning}
STOPPED_AT, ENDS_AT = 3, 8

if __name__ == "__main__":
    kind, where, until = sys.argv[1:]
    Path(where).mkdir(exist_ok=True)
    print(json.dumps((OWN_LOOPS | TRAINERS)[kind](Path(where), int(until))))
