"""A trainer whose weights become NaN in step 5 keeps its checkpoint of step 4, and resumes from it."""

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of

pytestmark = pytest.mark.extra

DEADLINE_S = 240.0

DATA = """
import os, sys, torch
os.chdir(sys.argv[1])
x = torch.randn(400, 4)

def loss_of(net, x, step):
    os.write(1, f"trains {step}.\\n".encode())
    return net(x).square().mean() * (torch.nan if step == 4 else 1.0)
"""

HUGGING_FACE = """
from transformers import Trainer, TrainingArguments
from everstep.integrations.huggingface import prepare

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": loss_of(super().forward, x, trainer.state.global_step)}

args = TrainingArguments("out", use_cpu=True, max_steps=10, save_steps=2, save_total_limit=1)
trainer = Trainer(model=Net(4, 1), args=args, train_dataset=[{"x": row} for row in x])
prepare(trainer, skip_nonfinite=False)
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
        return loss_of(self.net, x, self.global_step)
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

checkpoints = ModelCheckpoint("out", save_last=True, every_n_train_steps=2)
strategy = EverstepStrategy(skip_nonfinite=False)
trainer = lightning.Trainer(strategy=strategy, callbacks=[checkpoints], max_steps=10)
trainer.fit(Net(), torch.utils.data.DataLoader(x, batch_size=4), ckpt_path="last")
"""

ACCELERATE = """
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration
from everstep.integrations.accelerate import prepare

saves = ProjectConfiguration("out", automatic_checkpoint_naming=not folder, total_limit=1)
accelerator = Accelerator(cpu=True, project_config=saves)
manager = prepare(accelerator, skip_nonfinite=False)
net = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(x, batch_size=100)
net, optimizer, loader = accelerator.prepare(net, torch.optim.AdamW(net.parameters()), loader)
if os.path.exists("out"):
    accelerator.load_state(folder)
for epoch in loader.epochs(5):
    for x in loader:
        accelerator.backward(loss_of(net, x, manager.current_step()))
        optimizer.step()
        optimizer.zero_grad()
    accelerator.save_state(folder)
accelerator.end_training()
"""


@pytest.mark.parametrize(
    "source",
    [HUGGING_FACE, LIGHTNING, f"folder = None{ACCELERATE}", f"folder = 'out'{ACCELERATE}"],
    ids=["huggingface", "lightning", "accelerate rotates", "accelerate overwrites"],
)
def test_a_trainers_last_finite_checkpoint_is_kept_and_resumed_from(spawn, tmp_path, source):
    command = ["--no-standby", "--replica-groups", "2", script(tmp_path, DATA + source)]
    for _ in range(2):
        job = start_agent(
            spawn, tmp_path, *command, str(tmp_path), as_typed=True, HF_HUB_OFFLINE="1"
        )
        assert job.wait(DEADLINE_S) == 0, stderr_of(job)
    trained = job.stdout_path.read_text()
    assert "trains 4." in trained
    assert "trains 3." not in trained
    assert "are not finite, so this checkpoint goes to" in stderr_of(job)
    assert list(tmp_path.glob("out/not-finite*"))
