"""A script with any Ending, which comes as JSON. Each step adds 1 to the model's only weight.

Each save appends that weight to a file, so the test sees every version. So does each step.
"""

import contextlib
import errno
import json
import os
import signal
import sys
import time
import types
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.replica_groups.engine.member.group_runtime import EXIT_GRACE_S

ENDING = types.SimpleNamespace(**json.loads(sys.argv[1]))
EPOCHS, BATCHES = 3, 2
LAST = EPOCHS * BATCHES
# A script that stops early would otherwise train twice as long.
PLANNED = EPOCHS * (2 if ENDING.stops_early else 1)
DATA = torch.ones(BATCHES * ENDING.groups * ENDING.ranks, 1)


def strike(place, is_victim):
    if place != ENDING.place or not is_victim:
        return
    with contextlib.suppress(FileExistsError):
        Path("struck").touch(exist_ok=False)
        if ENDING.fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError(errno.EIO, "the storage has failed")


def append(name, value):
    with open(name, "a") as file:
        print(round(value), file=file)


class Script:
    def __init__(self, net, is_main):
        self.net = net
        self.is_main = is_main
        # As in most scripts, this is not registered.
        self.best = 0.0

    def after_step(self):
        """Return whether the script has reached its goal."""
        self.best = weight = self.net.weight.item()
        append("steps", weight)
        if ENDING.saves_in_loop and self.is_main():
            strike("last save", round(weight) == LAST)
            append("saves", weight)
        return ENDING.stops_early and round(weight) >= LAST

    def export(self, is_last_rank):
        strike("neighbour", os.environ.get("LOCAL_RANK") == "1")
        if self.is_main():
            # The export takes longer than a rank may live on after its group's failure in a step.
            time.sleep(EXIT_GRACE_S + 3 if ENDING.place == "neighbour" else 0)
            strike("export", True)
            append("exports", self.best if ENDING.keeps_best else self.net.weight.item())
        strike("other rank", is_last_rank)


def new_net():
    net = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(net.weight)
    return net


def train(manager, script):
    model = es.DistributedDataParallel(manager, script.net)
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1.0))
    if ENDING.loop == "sampler":
        sampler = es.DistributedSampler(manager, DATA, batch_size=1)
    if ENDING.has_checkpointer:
        es.Checkpointer(manager, "checkpoints", every_steps=4)

    def step():
        optimizer.zero_grad()
        (-model(DATA[:1])).sum().backward()
        return optimizer.step() and script.after_step()

    if ENDING.loop == "steps":
        for _ in manager.steps(PLANNED * BATCHES):
            if step():
                break
    else:
        loader = DataLoader(DATA, batch_sampler=sampler)
        for _ in sampler.epochs(PLANNED):
            if [step() for _ in sampler.batches(loader)][-1]:
                break


def native():
    manager = es.Manager()
    if ENDING.leaves_with_script:
        manager.start().leave_with_script()
    with contextlib.nullcontext() if ENDING.leaves_with_script else manager:
        script = Script(new_net(), lambda: manager.is_main)
        train(manager, script)
        is_last_rank = manager.rank == manager.world_size - 1
        if ENDING.exports_within_block:
            script.export(is_last_rank)
    if not ENDING.exports_within_block:
        script.export(is_last_rank)


def lightning():
    import lightning.pytorch as pl

    from everstep.integrations.lightning import EverstepStrategy

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = script.net

        def training_step(self, batch):
            return -self.net(batch).mean()

        def on_train_batch_end(self, *_):
            script.after_step()

        def on_train_epoch_end(self):
            self.log("distance", max(0.0, LAST - BATCHES - self.net.weight.item()))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1.0)

    script = Script(new_net(), lambda: trainer.is_global_zero)
    trainer = pl.Trainer(
        strategy=EverstepStrategy(),
        max_epochs=PLANNED,
        callbacks=[pl.callbacks.EarlyStopping("distance", patience=1)] * ENDING.stops_early
        + [pl.callbacks.ModelCheckpoint("out", save_last=True)] * ENDING.has_checkpointer,
        enable_checkpointing=ENDING.has_checkpointer,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(DATA), ckpt_path="last" if ENDING.has_checkpointer else None)
    script.export(not trainer.is_global_zero)


def transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from everstep.integrations.huggingface import prepare

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = script.net

        def forward(self, x):
            return {"loss": -self.net(x).mean()}

    class Callback(TrainerCallback):
        def on_step_end(self, _args, _state, control, **_):
            control.should_training_stop |= script.after_step()

    script = Script(new_net(), lambda: trainer.is_world_process_zero())
    arguments = TrainingArguments(
        "out",
        num_train_epochs=PLANNED,
        per_device_train_batch_size=1,
        optim="sgd",
        learning_rate=1.0,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        save_strategy="epoch" if ENDING.has_checkpointer else "no",
        disable_tqdm=True,
    )
    dataset = [{"x": x} for x in DATA]
    trainer = Trainer(Model(), arguments, train_dataset=dataset, callbacks=[Callback()])
    prepare(trainer)
    trainer.train(resume_from_checkpoint=ENDING.has_checkpointer)
    script.export(not trainer.is_world_process_zero())


{"lightning": lightning, "transformers": transformers}.get(ENDING.loop, native)()
