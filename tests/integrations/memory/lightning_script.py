"""A Lightning script with dropout, noisy data and accumulation. An epoch has 9 batches, or 5 steps."""

import importlib
import os
import re
import sys
import time
from pathlib import Path

import torch
import torch._dynamo
import torchmetrics
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, default_collate

from everstep.integrations.lightning import MemoryCheckpointCallback
from everstep.integrations.lightning.package import import_lightning
from tests.integrations.memory.attempt import zero_config

pl = import_lightning()


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows[torch.randperm(len(self.rows))])


def with_noise(samples):
    batch = default_collate(samples)
    return batch + 0.1 * torch.randn_like(batch)


class Module(pl.LightningModule):
    def __init__(self, attempt):
        super().__init__()
        self.attempt = attempt
        self.is_tuning = False
        self.lr = attempt.get("lr", 0.01)
        self.rows = torch.randn(18 * int(os.environ["WORLD_SIZE"]), 8)
        self.backbone = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2))
        self.head = nn.Linear(16, 8)
        self.mean = torchmetrics.MeanMetric()
        self.automatic_optimization = not attempt.get("manual")
        self.given = {"epochs": 0, "metrics": []}

    def configure_model(self):
        if self.attempt.get("fsdp"):
            torch.distributed.fsdp.fully_shard(self.head, mesh=self.device_mesh["data_parallel"])
            torch.distributed.fsdp.fully_shard(
                self.backbone, mesh=self.device_mesh["data_parallel"]
            )

    def train_dataloader(self):
        get = self.attempt.get
        rows = self.rows + self.current_epoch * torch.rand(())
        options = {"collate_fn": with_noise, **get("loader", {})}
        if get("stream"):
            loader = DataLoader(Stream(rows), 2, **options)
        else:
            loader = DataLoader(rows, 2, shuffle=True, **options)
        return [loader, DataLoader(rows[:7], 2, shuffle=True)] if get("two_loaders") else loader

    def val_dataloader(self):
        return DataLoader(self.rows, 18, **self.attempt.get("validation", {}))

    def forward(self, batch):
        rows = torch.cat(batch) if isinstance(batch, list) else batch
        return (self.head(self.backbone(rows)) - rows.sin()).float().square().mean()

    def on_train_epoch_start(self):
        self.given["epochs"] += 1

    def training_step(self, batch, index):
        steps = getattr(self.trainer.model, "global_steps", self.global_step)
        is_manual = not self.automatic_optimization
        if not self.is_tuning:
            self.attempt.within_step(self.trainer.fit_loop.total_batch_idx if is_manual else steps)
        loss = self(batch)
        self.mean(loss.detach())
        self.log_dict({"loss": loss, "mean": self.mean}, on_epoch=True, batch_size=2)
        if is_manual:
            self.manual_backward(loss)
            for optimizer in self.optimizers()[: 1 + index % 2]:
                optimizer.step()
                optimizer.zero_grad()
        return loss

    def on_train_batch_end(self, *_):
        if self.attempt.is_over_budget(self.global_step):
            self.trainer.should_stop = True

    def on_train_start(self):
        if self.attempt.get("freezes") and not self.global_step:
            self.head.requires_grad_(False)

    def validation_step(self, batch):
        self.log("error", self(batch), sync_dist=True)

    def on_train_epoch_end(self):
        metrics = self.trainer.callback_metrics
        self.given["metrics"].append({name: it.item() for name, it in metrics.items()})

    def configure_optimizers(self):
        if self.attempt.get("manual"):
            return [torch.optim.Adam(it.parameters()) for it in (self.head, self.backbone)]
        optimizer = torch.optim.AdamW(
            [it for it in self.parameters() if it.requires_grad], lr=self.lr
        )
        schedules = torch.optim.lr_scheduler
        scheduler = schedules.ExponentialLR(optimizer, 0.95)
        if self.attempt.get("estimates"):
            scheduler = schedules.OneCycleLR(
                optimizer, 0.01, self.trainer.estimated_stepping_batches
            )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Shadow:
    def __init__(self, module):
        self.weights = {"head": module.head.weight.detach().clone()}


class Average(pl.Callback):
    def on_train_start(self, trainer, module):
        self.shadow = Shadow(module)

    def on_train_batch_end(self, trainer, module, *_):
        self.shadow.weights["head"].lerp_(module.head.weight.detach(), 0.1)

    def on_train_end(self, trainer, module):
        module.head.weight.data.copy_(self.shadow.weights["head"])


class SavedAverage(Average):
    def state_dict(self):
        return self.shadow.weights

    def load_state_dict(self, state):
        self.shadow.weights = state


class Data(pl.LightningDataModule):
    """Its state is that of its loader."""

    def __init__(self, rows):
        super().__init__()
        torchdata = importlib.import_module("torchdata.stateful_dataloader")
        self.loader = torchdata.StatefulDataLoader(rows, 2, shuffle=True)

    def train_dataloader(self):
        return self.loader

    def state_dict(self):
        return self.loader.state_dict()

    def load_state_dict(self, state):
        self.loader.load_state_dict(state)


class Rates(pl.Callback):
    """Changes the learning rate in a start hook, and notes the rate of each step."""

    def __init__(self, hook, operation, value):
        def change(trainer, _):
            for group in trainer.optimizers[0].param_groups:
                group["lr"] = value if operation == "set" else group["lr"] * value

        setattr(self, hook, change)

    def on_before_optimizer_step(self, trainer, module, optimizer):
        with open("rates", "a") as rates:
            print(optimizer.param_groups[0]["lr"], file=rates)


class Unfreezing(pl.Callback):
    def __init__(self):
        self.batches = 0

    def on_train_start(self, trainer, module):
        module.backbone.requires_grad_(False)

    def on_train_batch_end(self, trainer, module, *_):
        self.trainer = trainer
        self.batches += 1
        module.head.bias.data *= 1 - 0.1 / self.batches
        if self.batches == 3:
            module.backbone.requires_grad_(True)


class Hooked(pl.Callback):
    """Keeps an EMA in Lightning's checkpoints, and ends the training with it."""

    def on_train_start(self, trainer, module):
        if not hasattr(self, "average"):
            self.average = [it.detach().clone() for it in module.parameters()]

    def on_train_batch_end(self, trainer, module, *_):
        for average, weight in zip(self.average, module.parameters(), strict=True):
            average.lerp_(weight.detach(), 0.1)

    def on_train_end(self, trainer, module):
        for average, weight in zip(self.average, module.parameters(), strict=True):
            weight.data.copy_(average)

    def on_save_checkpoint(self, trainer, module, checkpoint):
        checkpoint["average"] = dict(zip(checkpoint["state_dict"], self.average, strict=False))

    def on_load_checkpoint(self, trainer, module, checkpoint):
        self.average = list(checkpoint["average"].values())
        epochs = checkpoint["loops"]["fit_loop"]["epoch_progress"]["current"]
        assert epochs["completed"] == checkpoint["epoch"] == 1
        assert checkpoint["optimizer_states"][0]["state"]
        assert trainer.checkpoint_callback.state_key in checkpoint["callbacks"]


class Buggy(pl.Callback):
    def on_load_checkpoint(self, trainer, module, checkpoint):
        self.value = checkpoint["missing"]


class DeepSpeedOnCpus(pl.strategies.DeepSpeedStrategy):
    """This skips Lightning's checks for GPUs."""

    setup_environment = pl.strategies.DDPStrategy.setup_environment

    def setup_distributed(self):
        self.set_world_ranks()
        self._init_deepspeed_distributed()

    def _setup_model_and_optimizer(self, model, optimizer, lr_scheduler=None):
        parts = {"model": model, "optimizer": optimizer, "lr_scheduler": lr_scheduler}
        return sys.modules["deepspeed"].initialize(config=self.config, **parts)[:2]


CALLBACKS = {
    "average": Average,
    "saved_average": SavedAverage,
    "unfreezing": Unfreezing,
    "hooked": Hooked,
    "buggy": Buggy,
    "finetuning": lambda: pl.callbacks.BackboneFinetuning(1),
    "accumulation": lambda: pl.callbacks.GradientAccumulationScheduler({0: 2, 1: 3, 2: 1}),
    "early_stopping": lambda: pl.callbacks.EarlyStopping("error", min_delta=5.0, patience=5),
    "ema": lambda: pl.callbacks.EMAWeightAveraging(decay=0.9),
    "swa": lambda: pl.callbacks.StochasticWeightAveraging(0.01),
}


def train(attempt):
    get = attempt.get
    pl.seed_everything(0, workers=True)
    module = Module(attempt)
    if get("compiled"):
        module.head = torch.compile(module.head, backend="eager")
    saves = pl.callbacks.ModelCheckpoint(
        "out", "{step:02}", every_n_train_steps=4, save_top_k=-1, enable_version_counter=False
    )
    options = {
        "max_epochs": 3,
        "accumulate_grad_batches": 2,
        "val_check_interval": 4,
        "logger": False,
    }
    options |= {"enable_model_summary": False, "enable_progress_bar": False, "accelerator": "cpu"}
    if get("default_directory"):
        saves = pl.callbacks.ModelCheckpoint(monitor="error", mode="max")
        options["logger"] = pl.loggers.CSVLogger("logs")
    if get("dated_folder"):
        folder = f"runs/{time.time_ns()}"
        saves = pl.callbacks.ModelCheckpoint(folder, monitor="error", mode="max", save_last=True)
    if get("counts_versions"):
        saves = pl.callbacks.ModelCheckpoint(
            "out", every_n_train_steps=8, save_top_k=-1, save_last=True
        )
    if get("zero"):
        options |= {"strategy": DeepSpeedOnCpus(config=zero_config(get("zero")))}
    if get("fsdp"):
        options |= {"strategy": pl.strategies.ModelParallelStrategy(2, 1)}
    if get("scaler"):
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**17, growth_interval=2)
        options["plugins"] = pl.plugins.MixedPrecision("16-mixed", "cpu", scaler)
    callbacks = [saves, *(CALLBACKS[name]() for name in get("callbacks", ()))]
    if get("dated_folder"):
        callbacks.append(pl.callbacks.ModelCheckpoint(folder, "newest-{epoch}"))
    if get("hook"):
        callbacks.append(Rates(*get("hook")))
    if not get("plain"):
        callbacks.append(
            MemoryCheckpointCallback(
                {"given": module.given} | attempt.own_objects(),
                ignore=["self.attempt"],
                **attempt.options,
            )
        )
    devices = int(os.environ["WORLD_SIZE"])
    trainer = pl.Trainer(devices=devices, callbacks=callbacks, **options | get("trainer", {}))
    if get("tunes"):
        module.is_tuning = True
        import_lightning("tuner").Tuner(trainer).lr_find(module, max_lr=0.01, num_training=14)
        module.is_tuning = False
    # After a restart, the script names a checkpoint that could not be read.
    path = "torn.ckpt" if any(Path().glob("failed-*")) else get("ckpt_path")
    trainer.fit(module, datamodule=Data(module.rows) if get("datamodule") else None, ckpt_path=path)
    assert isinstance(trainer.train_dataloader, DataLoader | list)
    attempt.finish(
        module,
        given=module.given,
        progress=trainer.fit_loop.epoch_loop.state_dict()
        | trainer.fit_loop.epoch_progress.state_dict(),
        scaler=trainer.precision_plugin.state_dict(),
        best=re.sub(r"runs/\d+", "runs", os.path.relpath(saves.best_model_path)),
    )
