"""Runs Lightning's Trainer, in this process or as a script for replica groups."""

from pathlib import Path
from typing import Any

import torch

from tests.integrations.lightning_trainer.job import Net, pl

GROUPS = """
import json, os, signal, sys
from pathlib import Path
import torch
from everstep.integrations.lightning import EverstepStrategy
from everstep.integrations.lightning.package import import_lightning

pl = import_lightning()
os.chdir(sys.argv[1])
group = int(os.environ["REPLICA_GROUP_ID"])
data = torch.utils.data.DataLoader(torch.randn(24, 4))

class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    def training_step(self, batch):
        self.log("loss", 10.0 + group)
        return self.net(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

def is_first_time():
    is_first = not Path("happened").exists()
    Path("happened").touch()
    return is_first

def fit(module, *callbacks, min_replicas=2, **settings):
    strategy = EverstepStrategy(min_replicas=min_replicas)
    trainer = pl.Trainer(strategy=strategy, callbacks=list(callbacks), max_epochs=2, **settings)
    trainer.fit(module, data, data if "validation_step" in vars(type(module)) else None)
    return trainer

def write_end(**what):
    Path(f"end-{group}.json").write_text(json.dumps(what))
"""


def train(
    folder: Path, strategy: Any, module: Any = None, path: str | None = None, **settings: Any
) -> Any:
    torch.manual_seed(0)
    trainer = pl.Trainer(
        strategy=strategy,
        default_root_dir=folder,
        accelerator="cpu",
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"logger": False, "enable_checkpointing": False} | settings,
    )
    trainer.fit(Net(size=52, steps=40, shuffle=False) if module is None else module, ckpt_path=path)
    return trainer
