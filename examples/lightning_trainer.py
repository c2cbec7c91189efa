"""Lightning through failures: a small transformer learns to count. Kill any worker while it trains.

everstep run --replica-groups auto --nproc-per-node 2 examples/lightning_trainer.py
"""

import sys

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

from everstep.integrations.lightning import EverstepStrategy


class Counter(pl.LightningModule):
    def __init__(self):
        super().__init__()
        layer = torch.nn.TransformerEncoderLayer(64, 2, 128, dropout=0.0, batch_first=True)
        self.layers = torch.nn.Sequential(
            torch.nn.Embedding(64, 64), layer, torch.nn.Linear(64, 64)
        )

    def training_step(self, batch):
        loss = torch.nn.functional.cross_entropy(
            self.layers(batch).flatten(0, 1), (batch.flatten() + 1) % 64
        )
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


folder = sys.argv[1] if len(sys.argv) > 1 else "counting"
loader = torch.utils.data.DataLoader(
    (torch.arange(4096)[:, None] + torch.arange(16)) % 64, batch_size=16, shuffle=True
)
trainer = pl.Trainer(
    strategy=EverstepStrategy(),  # the line that Everstep needs
    max_epochs=2,
    default_root_dir=folder,
    callbacks=[ModelCheckpoint(folder, save_last=True, every_n_train_steps=50)],
)
trainer.fit(Counter(), loader, ckpt_path="last")
