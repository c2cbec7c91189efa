"""Trains with the Trainer, Lightning or a DeepSpeed engine, and logs the samples of each step.

An epoch has 72 samples. No number of ranks divides a parameter, and one parameter is frozen.
"""

import json
import os
import signal
import time
from pathlib import Path

import deepspeed
import lightning
import torch
import torch.distributed as dist
import torchmetrics
import transformers
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import everstep as es
from everstep.integrations.huggingface import checkpoint_in_memory
from everstep.integrations.lightning import MemoryCheckpointCallback
from tests.integrations.memory.attempt import zero_config
from tests.integrations.memory.cpu_sharding import allow_sharding_on_cpus
from tests.support.proc import kill_own_group

SAMPLES = 72
EPOCHS = 2


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(7, 53), nn.Tanh(), nn.Linear(53, 101), nn.Tanh(), nn.Linear(101, 1)
        )
        self.layers[2].bias.requires_grad = False
        self.seen = []

    def forward(self, ids, x, labels):
        self.seen += ids.tolist()
        return {"loss": (self.layers(x) - labels).square().mean()}


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return iter(self.data)


class Training:
    def __init__(self, attempt):
        self.attempt = attempt
        self.get = get = attempt.get
        dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo")
        torch.manual_seed(0)
        self.data = [
            {"ids": it, "x": torch.randn(7), "labels": torch.randn(1)} for it in range(SAMPLES)
        ]
        # A later job has other initial weights, so all of them must be loaded.
        torch.manual_seed(int(Path("starts").exists()))
        self.net = Net()
        self.size = get("size", 2)
        self.accumulation = get("accumulation") or 12 // (self.size * dist.get_world_size())
        self.options = attempt.options | {"resizable": get("resizable", True)}
        self.options["every_steps"] = 2
        self.log = Path(f"steps-{time.time_ns()}-{attempt.rank}")
        self.more = {}

    def optimizer(self):
        trained = [it for it in self.net.parameters() if it.requires_grad]
        groups = [
            {"params": [it for it in trained if it.ndim > 1], "weight_decay": 0.1},
            {"params": [it for it in trained if it.ndim == 1], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, lr=0.003, eps=1e-5)

    def deepspeed_config(self):
        config = zero_config(self.get("zero"))
        config["zero_optimization"] |= self.get("zero_options", {})
        return config | {"zero_allow_untested_optimizer": True}

    def after_step(self, step, epoch, rate):
        line = {"step": step, "epoch": epoch, "ids": self.net.seen, "rate": rate}
        with self.log.open("a") as log:
            print(json.dumps(line), file=log)
        self.net.seen.clear()
        self.attempt.within_step(step - 1)
        if step == self.get("loses_node") and self.attempt.rank == 2:
            os.kill(int(Path(self.get("agent_file")).read_text()), signal.SIGKILL)
            kill_own_group()
        # No rank may begin a save while another waits for the agreement on a stop.
        dist.barrier()

    def engine(self):
        config = self.deepspeed_config() | {"gradient_accumulation_steps": self.accumulation}
        config["train_micro_batch_size_per_gpu"] = self.size
        engine, *_ = deepspeed.initialize(model=self.net, optimizer=self.optimizer(), config=config)
        sampler = DistributedSampler(self.data)
        loader = DataLoader(self.data, self.size, sampler=sampler)
        memory = es.MemoryCheckpointer({"engine": engine}, ignore=["self.attempt"], **self.options)
        for epoch in memory.epochs(EPOCHS):
            sampler.set_epoch(epoch)
            for _, batch in memory.enumerate(loader):
                is_last = engine.is_gradient_accumulation_boundary()
                engine.backward(
                    engine(**{k: it.to(engine.device) for k, it in batch.items()})["loss"]
                )
                engine.step()
                if is_last:
                    self.after_step(engine.global_steps, epoch, 0.0)

    def own_scheduler(self, optimizer):
        steps = EPOCHS * len(self.data) // (self.size * self.accumulation * dist.get_world_size())
        return torch.optim.lr_scheduler.PolynomialLR(optimizer, steps, self.get("power", 1.0))

    def trainer(self):
        training = self

        class Log(transformers.TrainerCallback):
            def on_step_begin(self, *_, optimizer, **__):
                self.rate = optimizer.param_groups[0]["lr"]

            def on_step_end(self, args, state, control, **_):
                training.after_step(state.global_step, int(state.epoch - 1e-6), self.rate)

        backend = {"use_cpu": True, "ddp_backend": "gloo"}
        if self.get("zero"):
            allow_sharding_on_cpus()
            automatic = dict.fromkeys(("gradient_accumulation_steps", "train_batch_size"), "auto")
            backend = {"deepspeed": self.deepspeed_config() | automatic}
        args = transformers.TrainingArguments(
            "out",
            per_device_train_batch_size=self.size,
            gradient_accumulation_steps=self.accumulation,
            num_train_epochs=EPOCHS,
            learning_rate=0.003,
            adam_epsilon=1e-5,
            warmup_steps=self.get("warmup", 0),
            logging_steps=6,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
            **backend,
        )
        trainer = transformers.Trainer(self.net, args, train_dataset=self.data, callbacks=[Log()])
        if self.get("own_length"):
            trainer.optimizer = self.optimizer()
            trainer.lr_scheduler = self.own_scheduler(trainer.optimizer)
        checkpoint_in_memory(trainer, **self.options)
        trainer.train()
        self.more["losses"] = [it["loss"] for it in trainer.state.log_history if "loss" in it]

    def lightning(self):
        training = self

        class Module(lightning.LightningModule):
            def training_step(self, batch):
                self.rate = self.optimizers().param_groups[0]["lr"]
                ids = batch["ids"].double()
                every_epoch = {"on_step": False, "on_epoch": True, "sync_dist": True}
                self.log("largest", ids.max(), reduce_fx="max", **every_epoch)
                self.log("total", ids.sum(), reduce_fx="sum", **every_epoch)
                self.smallest.update(ids.float() + 1)
                self.count.update(torch.ones(len(ids)))
                return self.net(**batch)["loss"]

            def on_train_batch_end(self, outputs, batch, index):
                if (index + 1) % self.trainer.accumulate_grad_batches == 0:
                    training.after_step(self.global_step, self.current_epoch, self.rate)

            def configure_optimizers(self):
                optimizer = training.optimizer()
                if training.get("own_length"):
                    scheduler = training.own_scheduler(optimizer)
                    return [optimizer], [{"scheduler": scheduler, "interval": "step"}]
                steps = 99 if training.get("is_stream") else self.trainer.estimated_stepping_batches
                scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda it: 1 - it / steps)
                if training.get("has_one_cycle"):
                    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.003, steps)
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        module = Module()
        module.net = self.net
        module.smallest = torchmetrics.MinMetric()
        module.count = torchmetrics.SumMetric()
        trainer = lightning.Trainer(
            accelerator="cpu",
            devices=dist.get_world_size(),
            max_epochs=EPOCHS,
            accumulate_grad_batches=self.accumulation,
            callbacks=[MemoryCheckpointCallback(seek=self.get("seek", "auto"), **self.options)],
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        if self.get("is_stream"):
            trainer.fit(module, DataLoader(Stream(self.data), self.size))
        else:
            trainer.fit(module, DataLoader(self.data, self.size, shuffle=True))
        metrics = [trainer.callback_metrics[it] for it in ("largest", "total")]
        metrics += [module.smallest.compute(), module.count.compute()]
        self.more["metrics"] = [float(it) for it in metrics]

    def finish(self):
        parameters = list(self.net.parameters())
        with deepspeed.zero.GatheredParameters(parameters, enabled=self.get("zero") == 3):
            weights = torch.cat([it.flatten() for it in parameters]).tolist()
        if self.attempt.rank == 0:
            Path("result-0").write_text(json.dumps({"weights": weights, **self.more}))
        dist.barrier()


def train(attempt):
    if torch.cuda.is_available():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    training = Training(attempt)
    getattr(training, attempt.get("loop"))()
    training.finish()
