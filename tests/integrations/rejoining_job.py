"""A trainer's script whose group 0 dies and rejoins several times: `rejoining_job.py TRAINER FOLDER`.

It gives Everstep no argument, so the other group trains on, and the one that rejoins catches up.
Epochs, validations and checkpoints come every few steps, so that each rejoin meets some of them.
"""

import gc
import hashlib
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

import everstep as es

SAMPLES = 72
BATCH = 4
ACCUMULATION = 2
REJOINS = 3
# Each life of group 0 contributes to so many steps.
STEPS_OF_A_LIFE = 12
ENDLESS = 1_000_000


def dataset(size: int) -> list[dict[str, Any]]:
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return [{"x": x[i], "labels": x[i].sum(), "index": i} for i in range(size)]


class Net(torch.nn.Module):
    def __init__(self, watch: Watch) -> None:
        super().__init__()
        self.drawn = watch.drawn
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1)
        )

    def forward(self, x: Any, labels: Any, index: Any) -> dict[str, torch.Tensor]:
        if self.training:
            self.drawn.extend(index.tolist())
        return {"loss": torch.nn.functional.mse_loss(self.layers(x).squeeze(1), labels)}


class Watch:
    """Writes down what this group does, kills group 0, and says when the training is over."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.drawn: list[int] = []
        self._group = os.environ["REPLICA_GROUP_ID"]
        self._last_step = 0
        self._contributed = 0

    def write(self, **what: Any) -> None:
        with (self.folder / f"{self._group}.jsonl").open("a") as file:
            file.write(json.dumps(what) + "\n")

    def begin(self) -> None:
        # Not every integration hands its Manager to the script.
        (self._manager,) = (it for it in gc.get_objects() if type(it) is es.Manager)
        self._last_step = self._manager.current_step()

    @property
    def has_contributed(self) -> bool:
        return self._manager.participating_rank() is not None

    def step_ended(self, step: int, model: torch.nn.Module, **progress: Any) -> bool:
        """Return whether this step is the last."""
        samples = self.drawn.copy()
        self.drawn.clear()
        if step > self._last_step and self.has_contributed:
            weights = torch.cat([it.detach().flatten() for it in model.parameters()])
            digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
            self.write(step=step, samples=samples, state={"digest": digest, **progress})
            self._contributed += 1
            if self._group == "0" and self._contributed == STEPS_OF_A_LIFE:
                self._end_life(step)
        elif step > self._last_step:
            self.write(followed=step)
        self._last_step = step
        last = self.folder / "last step"
        return last.exists() and step >= int(last.read_text())

    def _end_life(self, step: int) -> None:
        deaths = len([*self.folder.glob("death *")])
        if deaths < REJOINS:
            (self.folder / f"death {deaths}").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        # The other group is at most one step ahead, so it reads this in time.
        draft = self.folder / "draft"
        draft.write_text(str(step + STEPS_OF_A_LIFE))
        draft.rename(self.folder / "last step")


def with_huggingface(watch: Watch) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from everstep.integrations.huggingface import prepare

    class Callback(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            watch.begin()

        def on_step_end(self, args, state, control, model, lr_scheduler, **_):
            progress = {"rate": lr_scheduler.get_last_lr()[0], "epoch": state.epoch}
            control.should_training_stop = watch.step_ended(state.global_step, model, **progress)

        def on_save(self, args, state, control, **_):
            if args.should_save:
                watch.write(saved=state.global_step)

        def on_evaluate(self, args, state, control, metrics, **_):
            if watch.has_contributed:
                watch.write(evaluated=state.global_step, loss=metrics["eval_loss"])

    args = TrainingArguments(
        output_dir=str(watch.folder / "saved"),
        max_steps=ENDLESS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        learning_rate=0.01,
        eval_strategy="steps",
        eval_steps=3,
        save_steps=4,
        save_total_limit=2,
        logging_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        remove_unused_columns=False,
        report_to="none",
    )
    data = {"train_dataset": dataset(SAMPLES), "eval_dataset": dataset(16)}
    trainer = Trainer(model=Net(watch), args=args, callbacks=[Callback()], **data)
    prepare(trainer)
    trainer.train(resume_from_checkpoint=True)
    watch.write(ended=trainer.state.global_step)


def with_lightning(watch: Watch) -> None:
    from everstep.integrations.lightning import EverstepStrategy
    from everstep.integrations.lightning.package import import_lightning

    pl = import_lightning()

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = Net(watch)

        def training_step(self, batch, batch_idx):
            # This must be asked now. In `on_train_batch_start` the epoch's length does not count a
            # group that has just come back. After a death in the step, the epoch may be longer.
            self.makes_step = not self.trainer.fit_loop._should_accumulate()
            return self.net(**batch)["loss"]

        def validation_step(self, batch, batch_idx):
            self.log("val_loss", self.net(**batch)["loss"], batch_size=len(batch["x"]))

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
            # Lightning steps this after each epoch.
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)]

        def on_train_start(self):
            watch.begin()

        def on_train_batch_start(self, batch, batch_idx):
            self.rate = self.trainer.optimizers[0].param_groups[0]["lr"]

        def on_train_batch_end(self, outputs, batch, batch_idx):
            if self.makes_step:
                progress = {"rate": self.rate, "epoch": self.current_epoch}
                self.trainer.should_stop = watch.step_ended(self.global_step, self, **progress)

        def on_validation_end(self):
            if not self.trainer.sanity_checking and watch.has_contributed:
                loss = float(self.trainer.callback_metrics["val_loss"])
                watch.write(evaluated=self.global_step, loss=loss)

        def on_save_checkpoint(self, checkpoint):
            # The hook also runs for a group that rejoins, perhaps in the step of a file.
            if self.trainer.is_global_zero and getattr(self, "saved_at", 0) != self.global_step:
                self.saved_at = self.global_step
                watch.write(saved=self.global_step)

    trainer = pl.Trainer(
        strategy=EverstepStrategy(),
        default_root_dir=watch.folder,
        accelerator="cpu",
        max_epochs=ENDLESS,
        accumulate_grad_batches=ACCUMULATION,
        enable_progress_bar=False,
    )
    training = DataLoader(dataset(SAMPLES), batch_size=BATCH, shuffle=True)
    trainer.fit(Module(), training, DataLoader(dataset(16), batch_size=8))
    watch.write(ended=trainer.global_step)


def with_accelerate(watch: Watch) -> None:
    from accelerate import Accelerator

    from everstep.integrations.accelerate import prepare

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    manager = prepare(accelerator)
    net = Net(watch)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, ENDLESS)
    loader = DataLoader(dataset(SAMPLES), batch_size=BATCH, shuffle=True)
    net, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)

    def train() -> None:
        for number, _ in enumerate(loader.epochs(ENDLESS)):
            if number == 0:
                watch.begin()
            for batch in loader:
                with accelerator.accumulate(net):
                    accelerator.backward(net(**batch)["loss"])
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
                progress = {"rate": scheduler.get_last_lr()[0], "epoch": loader.epoch}
                step = manager.current_step()
                if accelerator.sync_gradients and watch.step_ended(step, net, **progress):
                    return
            if accelerator.save_state(str(watch.folder / "saved")) is not None:
                watch.write(saved=manager.current_step())

    train()
    watch.write(ended=manager.current_step())
    accelerator.end_training()


TRAINERS = {
    "transformers": with_huggingface,
    "lightning": with_lightning,
    "accelerate": with_accelerate,
}

if __name__ == "__main__":
    TRAINERS[sys.argv[1]](Watch(Path(sys.argv[2])))
