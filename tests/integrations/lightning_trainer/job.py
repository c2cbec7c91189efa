"""A script for Lightning, and what its groups write of themselves: `job.py FOLDER SETTINGS`.

SETTINGS are the Trainer's, as JSON; beside them `dies_at`: the step after which group 0 kills itself, once, and
`patience`: how many validations in a row may be no better than the first, `weights`: the seed of the first ones,
and `tensorboard`: log to that.
"""

import hashlib
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

from everstep.integrations.lightning import EverstepStrategy
from everstep.integrations.lightning.package import import_lightning

pl = import_lightning()


def dataset(size: int) -> Any:
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return [(x[i], x[i].sum(), i) for i in range(size)]


class Net(pl.LightningModule):  # type: ignore[misc, name-defined]
    """Its schedule is at 0 after `steps`."""

    def __init__(self, size: int = 480, steps: int = 120, shuffle: bool = True) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.drawn: list[int] = []
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1)
        )

    def loss(self, batch: Any) -> torch.Tensor:
        return torch.nn.functional.mse_loss(self.layers(batch[0]).squeeze(1), batch[1])

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.drawn += batch[2].tolist()
        loss = self.loss(batch)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", self.loss(batch))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, self.hparams["steps"])
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def train_dataloader(self) -> Any:
        return DataLoader(
            dataset(self.hparams["size"]), batch_size=4, shuffle=self.hparams["shuffle"]
        )

    def val_dataloader(self) -> Any:
        return DataLoader(dataset(32), batch_size=8)


def digest_of(module: torch.nn.Module) -> str:
    weights = torch.cat([parameter.detach().flatten() for parameter in module.parameters()])
    return hashlib.sha256(weights.numpy().tobytes()).hexdigest()


class Watch(pl.Callback):  # type: ignore[misc, name-defined]
    def __init__(self, folder: Path, group: str, dies_at: int) -> None:
        self._folder, self._group, self._dies_at, self._step = folder, group, dies_at, 0

    def write(self, **what: Any) -> None:
        with (self._folder / f"{self._group}.jsonl").open("a") as file:
            file.write(json.dumps(what) + "\n")

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self.write(began=trainer.global_step, epoch=trainer.current_epoch)
        self._step = trainer.global_step

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        drawn, pl_module.drawn = pl_module.drawn, []
        if trainer.global_step == self._step:  # it was not committed
            return
        self._step = trainer.global_step
        rate = trainer.optimizers[0].param_groups[0]["lr"]
        self.write(step=self._step, samples=drawn, lr=rate, digest=digest_of(pl_module))
        if (
            self._step == self._dies_at
            and self._group == "0"
            and not (self._folder / "died").exists()
        ):
            (self._folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        if not trainer.sanity_checking:
            self.write(
                evaluated=trainer.global_step, loss=float(trainer.callback_metrics["val_loss"])
            )

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self.write(
            ended=trainer.global_step, epoch=trainer.current_epoch, is_first=trainer.is_global_zero
        )


def main() -> None:
    folder, settings, group = (
        Path(sys.argv[1]),
        json.loads(sys.argv[2]),
        os.environ["REPLICA_GROUP_ID"],
    )
    callbacks: list[Any] = [Watch(folder, group, settings.pop("dies_at", 0))]
    if patience := settings.pop("patience", 0):
        callbacks.append(pl.callbacks.EarlyStopping("val_loss", min_delta=100.0, patience=patience))
    logger = pl.loggers.CSVLogger(folder, flush_logs_every_n_steps=10)
    if settings.pop("tensorboard", False):
        logger = pl.loggers.TensorBoardLogger(folder)
    torch.manual_seed(settings.pop("weights", int(group)))  # each group would begin with its own
    saved = pl.callbacks.ModelCheckpoint(
        dirpath=folder / "saved", monitor="val_loss", save_last=True, save_top_k=-1
    )
    trainer = pl.Trainer(
        strategy=EverstepStrategy(min_replicas=2),
        default_root_dir=folder,
        accelerator="cpu",
        callbacks=[*callbacks, saved],
        logger=logger,
        enable_progress_bar=False,
        enable_model_summary=False,
        log_every_n_steps=10,
        **settings,
    )
    trainer.fit(Net(), ckpt_path="last")


if __name__ == "__main__":
    main()
