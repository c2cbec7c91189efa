"""A trainer does not pass another experiment's finished training off as its own."""

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of

pytestmark = pytest.mark.extra

SETUP = """
import argparse, os, torch
parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("--lr", type=float, default=0.1)
parser.add_argument("--seed", type=int)
parser.add_argument("--epochs", type=int, default=1)
parser.add_argument("--allow", action="store_true")
given = parser.parse_args()
os.chdir(given.folder)
torch.manual_seed(given.seed)
x = torch.randn(16, 4)
allowance = {"allow_finished": True} if given.allow else {}
"""

HUGGING_FACE = """
from transformers import Trainer, TrainingArguments
from everstep.integrations.huggingface import prepare

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

net = Net(4, 1)
args = TrainingArguments(
    "out", use_cpu=True, max_steps=2 * given.epochs, learning_rate=given.lr, seed=given.seed
)
trainer = Trainer(model=net, args=args, train_dataset=[{"x": row} for row in x])
prepare(trainer, **allowance)
trainer.train(resume_from_checkpoint=True)
"""

LIGHTNING = """
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from everstep.integrations.lightning import EverstepStrategy

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)
    def training_step(self, x):
        return self.net(x).square().mean()
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=given.lr)

net = Net()
trainer = lightning.Trainer(
    strategy=EverstepStrategy(**allowance),
    callbacks=[ModelCheckpoint("out", save_last=True)],
    max_epochs=given.epochs,
)
trainer.fit(net, torch.utils.data.DataLoader(x, batch_size=4), ckpt_path="last")
"""

ACCELERATE = """
from accelerate import Accelerator
from everstep.integrations.accelerate import prepare

accelerator = Accelerator(cpu=True)
prepare(accelerator, **allowance)
net = torch.nn.Linear(4, 1)
adam = torch.optim.AdamW(net.parameters(), lr=given.lr)
net, optimizer, loader = accelerator.prepare(net, adam, torch.utils.data.DataLoader(x, batch_size=4))
if os.path.exists("out"):
    accelerator.load_state("out")
for epoch in loader.epochs(given.epochs):
    for batch in loader:
        accelerator.backward(net(batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    accelerator.save_state("out")
"""

EXPORT = """
torch.save(net.state_dict(), "exported.pt")
"""


@pytest.mark.parametrize(
    "source", [HUGGING_FACE, LIGHTNING, ACCELERATE], ids=["huggingface", "lightning", "accelerate"]
)
def test_a_finished_training_is_refused_to_another_experiment(spawn, tmp_path, source):
    command = ["--no-standby", "--replica-groups=auto", script(tmp_path, SETUP + source + EXPORT)]
    exported = tmp_path / "exported.pt"
    for words, why in (
        ("--seed 1", ""),
        ("--seed 2", "seed"),
        ("--seed 1 --lr 0.2", "its lr was 0.1, and is 0.2"),
        ("--seed 1 --lr 0.2 --allow", ""),
        ("--seed 1 --lr 0.2 --epochs 2", ""),
        ("--seed 1 --lr 0.2 --epochs 2", ""),
    ):
        job = start_agent(spawn, tmp_path, *command, str(tmp_path), *words.split())
        assert job.wait(240) == (90 if why else 0), stderr_of(job)
        assert why in stderr_of(job)
        assert exported.exists() != bool(why)
        exported.unlink(missing_ok=True)
