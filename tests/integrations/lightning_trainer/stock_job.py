"""Lightning's own callbacks in a job with injected faults: `stock_job.py FOLDER PLAN`.

All samples are equal, so the weights do not depend on which of them a failure puts off. Each group
has a validation loss of its own, as if it drew random numbers.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

from everstep.integrations.lightning import EverstepStrategy
from everstep.integrations.lightning.package import import_lightning
from tests.integrations.fault_plan import FaultPlan

pl = import_lightning()
stock = pl.callbacks

EPOCHS = 8
BATCHES = 12
NOISE = 1e-4

# Callbacks that do the same work cannot share a Trainer. Each entry has a callback's arguments.
SETS: dict[str, dict[str, dict[str, Any]]] = {
    "usual": {
        "DeviceStatsMonitor": {"cpu_stats": False},
        "EarlyStopping": {"monitor": "val_loss", "min_delta": 100.0, "patience": 100},
        "EMAWeightAveraging": {"decay": 0.9},
        "GradientAccumulationScheduler": {"scheduling": {1: 2, 2: 1}},
        "LambdaCallback": {},
        "LearningRateMonitor": {},
        "ModelSummary": {},
        "OnExceptionCheckpoint": {"dirpath": "saved"},
        "ThroughputMonitor": {"batch_size_fn": len},
        "Timer": {"duration": "01:00:00:00"},
        "TQDMProgressBar": {},
    },
    "finetuning": {
        "BackboneFinetuning": {"unfreeze_backbone_at_epoch": 1},
        "RichModelSummary": {},
        "RichProgressBar": {},
        "WeightAveraging": {},
    },
    "swa": {"StochasticWeightAveraging": {"swa_lrs": 0.005, "swa_epoch_start": 2}},
    "pruning": {
        "ModelPruning": {
            "pruning_fn": "l1_unstructured",
            "amount": 0.1,
            "use_lottery_ticket_hypothesis": False,
        }
    },
}


def plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): plain(it) for key, it in value.items()}
    if isinstance(value, list | tuple):
        return [plain(it) for it in value]
    return value.tolist() if isinstance(value, torch.Tensor) else value


class Net(pl.LightningModule):  # type: ignore[misc, name-defined]
    def __init__(self, plan: dict[str, Any]) -> None:
        super().__init__()
        self.backbone = torch.nn.Linear(4, 4)
        self.head = torch.nn.Linear(4, 1)
        self.plan = plan
        # Only the module's own hooks save this.
        self.validations = 0

    def loss(self, batch: torch.Tensor) -> torch.Tensor:
        return (self.head(self.backbone(batch)) - 30).square().mean() / 1000

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return self.loss(batch)

    def validation_step(self, batch: torch.Tensor) -> None:
        group = int(os.environ["REPLICA_GROUP_ID"])
        self.log("val_loss", self.loss(batch) + NOISE * group, batch_size=1)

    def on_validation_epoch_end(self) -> None:
        self.validations += not self.trainer.sanity_checking

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["validations"] = self.validations

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.validations = checkpoint["validations"]

    def configure_optimizers(self) -> Any:
        # This call sets up the loader, long before the Trainer has read its checkpoint.
        assert self.trainer.estimated_stepping_batches
        optimizer = torch.optim.SGD([it for it in self.parameters() if it.requires_grad], lr=0.1)
        if self.plan["set"] != "usual":
            return optimizer
        schedulers = torch.optim.lr_scheduler
        # No validation is better than the first by so much.
        plateau = schedulers.ReduceLROnPlateau(optimizer, factor=0.9, patience=0, threshold=0.99)
        return [optimizer], [
            {"scheduler": plateau, "monitor": "val_loss"},
            {"scheduler": schedulers.ExponentialLR(optimizer, 0.9)},
        ]


def main() -> None:
    folder, plan = Path(sys.argv[1]), json.loads(sys.argv[2])
    os.chdir(folder)
    faults = FaultPlan(folder, plan)

    def after_batch(trainer: Any, *_: Any) -> None:
        faults.after_step(trainer.global_step, is_main=trainer.is_global_zero)

    # An older Lightning lacks some of them.
    chosen = [(name, it) for name, it in SETS[plan["set"]].items() if hasattr(stock, name)]
    best = stock.ModelCheckpoint("saved/best", monitor="val_loss", save_top_k=2, save_last="link")
    periodic = stock.ModelCheckpoint(
        "saved/recent", "{step}", every_n_train_steps=5, save_last=True
    )
    callbacks = [getattr(stock, name)(**arguments) for name, arguments in chosen]
    trainer = pl.Trainer(
        strategy=EverstepStrategy(min_replicas=2),
        accelerator="cpu",
        callbacks=[
            stock.LambdaCallback(on_train_batch_end=after_batch),
            *callbacks,
            best,
            periodic,
        ],
        logger=[pl.loggers.CSVLogger("logs"), pl.loggers.TensorBoardLogger("board")],
        log_every_n_steps=1,
        max_epochs=EPOCHS,
    )
    torch.manual_seed(0)
    module = Net(plan)
    batches = DataLoader(torch.ones(2 * BATCHES, 4))
    trainer.fit(module, batches, DataLoader(torch.ones(1, 4)), ckpt_path="last")
    states = {it.state_key: it.state_dict() for it in trainer.callbacks}
    # These are a clock, and a score that Lightning does not load.
    states.pop("Timer", None)
    for state in states.values():
        state.pop("current_score", None)
    faults.write_end(
        step=trainer.global_step,
        validations=module.validations,
        weights=plain(module.state_dict()),
        rates=[group["lr"] for group in trainer.optimizers[0].param_groups],
        schedulers=[it.scheduler.last_epoch for it in trainer.lr_scheduler_configs],
        callbacks=plain(states),
    )


if __name__ == "__main__":
    main()
