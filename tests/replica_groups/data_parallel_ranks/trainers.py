"""Trains the recipe with a trainer: `-m tests.replica_groups.data_parallel_ranks.trainers KIND FOLDER [VICTIM]`.

Each rank notes the samples of its committed steps, and saves the weights that it ends with. The
rank VICTIM, such as "1-1", kills itself once, in the backward pass of the fourth step.
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from tests.replica_groups.data_parallel_ranks.recipe import (
    BATCH_SIZE,
    Net,
    Recipe,
    make_data,
    make_optimizer,
)

RECIPE = Recipe(steps=8, seed=None, batches_a_step=2, batch_norm=True, unused=True)


class Recorded(Net):
    """It returns its loss, as trainers want it."""

    def __init__(self, folder, name, is_victim):
        super().__init__(RECIPE)
        self._folder, self._name, self._is_victim = folder, name, is_victim
        self._drawn = []

    @property
    def step(self):
        return (int(self.norm.num_batches_tracked) - 1) // RECIPE.batches_a_step

    def forward(self, x, labels, ids):
        if self._name == "0-0" and not (self._folder / "initial.pt").exists():
            torch.save(self.state_dict(), self._folder / "initial.pt")
        self._drawn.append(ids.tolist())
        loss = torch.nn.functional.mse_loss(super().forward(x), labels)
        if self._is_victim and self.step == 3 and not (self._folder / "died").exists():
            (self._folder / "died").touch()
            loss.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        return {"loss": loss}

    def optimizer(self):
        sgd = make_optimizer(self)
        sgd.register_step_post_hook(self._note_step)
        return sgd

    def _note_step(self, *_):
        with open(self._folder / f"steps-{self._name}", "a") as notes:
            print(json.dumps([self.step, self._drawn[-RECIPE.batches_a_step :], False]), file=notes)


def with_huggingface(net, folder, **manager):
    from transformers import Trainer, TrainingArguments

    from everstep.integrations.huggingface import prepare

    arguments = TrainingArguments(
        str(folder / "out"),
        use_cpu=True,
        max_steps=RECIPE.steps,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=RECIPE.batches_a_step,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        save_steps=RECIPE.steps,
        eval_strategy="steps",
        eval_steps=RECIPE.steps,
        report_to="none",
    )
    samples = [dict(zip(("x", "labels", "ids"), sample, strict=True)) for sample in make_data()]
    trainer = Trainer(
        net,
        arguments,
        train_dataset=samples,
        eval_dataset=samples[:8],
        optimizers=(net.optimizer(), None),
    )
    prepare(trainer, **manager)
    trainer.train()
    return trainer.is_world_process_zero()


def with_accelerate(net, _folder, **manager):
    from accelerate import Accelerator

    from everstep.integrations.accelerate import prepare

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=RECIPE.batches_a_step)
    manager = prepare(accelerator, **manager)
    loader = DataLoader(make_data(), batch_size=BATCH_SIZE, shuffle=True)
    net, optimizer, loader = accelerator.prepare(net, net.optimizer(), loader)
    for _ in loader.epochs(1):
        for batch in loader:
            with accelerator.accumulate(net):
                accelerator.backward(net(*batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
            if manager.current_step() == RECIPE.steps:
                break
    accelerator.end_training()
    return accelerator.is_main_process


def with_lightning(net, folder, **manager):
    import lightning.pytorch as pl

    from everstep.integrations.lightning import EverstepStrategy

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(*batch)["loss"]

        def configure_optimizers(self):
            return self.net.optimizer()

    trainer = pl.Trainer(
        strategy=EverstepStrategy(**manager),
        accelerator="cpu",
        devices=int(os.environ["DEVICES"]),
        max_steps=RECIPE.steps,
        accumulate_grad_batches=RECIPE.batches_a_step,
        default_root_dir=folder / "out",
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(make_data(), batch_size=BATCH_SIZE, shuffle=True))
    return trainer.is_global_zero


def main(kind, folder, victim=""):
    name = f"{os.environ.get('REPLICA_GROUP_ID', '0')}-{os.environ['RANK']}"
    torch.seed()
    net = Recorded(Path(folder), name, is_victim=name == victim)
    # The job waits for the victim's rejoin, however long a trainer takes to import.
    manager = {"min_replicas": int(os.environ["NUM_REPLICA_GROUPS"])} if victim else {}
    is_main = globals()[f"with_{kind}"](net, Path(folder), **manager)
    torch.save((net.state_dict(), is_main), Path(folder, f"final-{name}.pt"))


if __name__ == "__main__":
    main(*sys.argv[1:])
