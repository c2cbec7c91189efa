"""Trains on bad samples (tests/memory/skipping/samples.py) with a trainer, accelerate or DeepSpeed.

With `removed`, the script has no line of Everstep, and leaves those batches out itself.
"""

import types

import accelerate
import deepspeed
import lightning
import torch
import torch.distributed as dist
import transformers
from torch.utils.data import DataLoader, IterableDataset

import everstep as es
from everstep.integrations.huggingface import checkpoint_in_memory
from everstep.integrations.lightning import MemoryCheckpointCallback
from tests.integrations.memory.attempt import zero_config
from tests.memory.skipping import samples
from tests.memory.skipping.samples import BATCHES, WIDTH


class Order(torch.utils.data.Sampler):
    """Yields the samples of all ranks, or of one, in the batches that the options leave."""

    def __init__(self, dataset, *, is_of_rank):
        self.dataset = dataset
        self.share = slice(dist.get_rank(), None, 2) if is_of_rank else slice(None)

    def set_epoch(self, epoch):
        self.dataset.epoch = epoch

    def _indices(self):
        first = self.dataset.epoch * BATCHES
        removed = self.dataset.options.removed or ()
        kept = [it for it in range(len(self.dataset)) if first + it // WIDTH not in removed]
        return kept[self.share]

    def __iter__(self):
        return iter(self._indices())

    def __len__(self):
        return len(self._indices())


class Stream(IterableDataset):
    def __init__(self, dataset):
        self.dataset = dataset

    def __iter__(self):
        return (self.dataset[it] for it in Order(self.dataset, is_of_rank=False))


class Training:
    def __init__(self, attempt):
        get = attempt.get
        self.get = get
        self.options = types.SimpleNamespace(bad=get("bad", {}), removed=get("removed"), noise=0)
        self.is_plain = self.options.removed is not None
        self.arguments = attempt.options | {"every_steps": 2, "max_skips": get("max_skips", 3)}
        self.accumulation = get("accumulation", 2)
        dist.init_process_group("gloo")
        self.net = samples.make_model()
        self.dataset = samples.Samples(self.options)
        self.progress = {"trained": [], "validations": 0}

    def loss_of(self, model, batch):
        self.progress["trained"].append(int(batch["number"][0]))
        return samples.loss_of(model, batch)

    def loader(self, *, is_of_rank):
        sampler = Order(self.dataset, is_of_rank=is_of_rank)
        return DataLoader(self.dataset, WIDTH // 2, sampler=sampler)

    def memory(self, objects):
        if self.is_plain:
            memory = types.SimpleNamespace(epochs=range, enumerate=enumerate)
        else:
            memory = es.MemoryCheckpointer(objects | {"progress": self.progress}, **self.arguments)
        return memory

    def accelerate(self):
        accelerator = accelerate.Accelerator(
            cpu=True, gradient_accumulation_steps=self.accumulation
        )
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.01)
        model, optimizer, loader = accelerator.prepare(
            self.net, optimizer, self.loader(is_of_rank=False)
        )
        memory = self.memory({"model": model, "optimizer": optimizer})
        for epoch in memory.epochs(2):
            self.dataset.epoch = epoch
            for _, batch in memory.enumerate(loader):
                with accelerator.accumulate(model):
                    accelerator.backward(self.loss_of(model, batch))
                    optimizer.step()
                    optimizer.zero_grad()

    def engine(self):
        config = zero_config(2) | {"gradient_accumulation_steps": self.accumulation}
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.01)
        engine, *_ = deepspeed.initialize(model=self.net, optimizer=optimizer, config=config)
        loader = self.loader(is_of_rank=True)
        memory = self.memory({"engine": engine})
        for epoch in memory.epochs(2):
            self.dataset.epoch = epoch
            for _, batch in memory.enumerate(loader):
                engine.backward(self.loss_of(engine, batch))
                engine.step()

    def trainer(self):
        training = self

        class Model(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.net = training.net

            def forward(self, **batch):
                return {"loss": training.loss_of(self.net, batch)}

        class Trainer(transformers.Trainer):
            def _get_train_sampler(self, *_):
                return Order(training.dataset, is_of_rank=False)

        args = transformers.TrainingArguments(
            "out",
            use_cpu=True,
            ddp_backend="gloo",
            per_device_train_batch_size=WIDTH // 2,
            gradient_accumulation_steps=self.accumulation,
            num_train_epochs=2,
            max_steps=self.get("max_steps", -1),
            learning_rate=0.01,
            lr_scheduler_type="constant",
            save_steps=100,
            report_to=[],
            disable_tqdm=True,
            remove_unused_columns=False,
            dataloader_pin_memory=False,
            accelerator_config={"dispatch_batches": False},
        )
        data = Stream(self.dataset) if self.get("is_stream") else self.dataset
        trainer = Trainer(Model(), args, train_dataset=data)
        if not self.is_plain:
            checkpoint_in_memory(trainer, {"progress": self.progress}, **self.arguments)
        trainer.train()

    def lightning(self):
        training = self

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.net = training.net

            def train_dataloader(self):
                training.dataset.epoch = self.current_epoch
                loader = training.loader(is_of_rank=True)
                return [loader, loader] if training.get("has_two_loaders") else loader

            def val_dataloader(self):
                return DataLoader(range(2))

            def training_step(self, batch):
                return training.loss_of(self.net, batch)

            def validation_step(self, _):
                pass

            def on_validation_end(self):
                training.progress["validations"] += 1

            def configure_optimizers(self):
                optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
                return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

        objects = {"progress": self.progress}
        trainer = lightning.Trainer(
            accelerator="cpu",
            devices=2,
            strategy="ddp",
            max_epochs=2,
            accumulate_grad_batches=self.accumulation,
            use_distributed_sampler=False,
            reload_dataloaders_every_n_epochs=1,
            num_sanity_val_steps=0,
            callbacks=[]
            if self.is_plain
            else [MemoryCheckpointCallback(objects, **self.arguments)],
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(Module())


def train(attempt):
    training = Training(attempt)
    getattr(training, attempt.get("loop"))()
    attempt.finish(training.net, **training.progress)
