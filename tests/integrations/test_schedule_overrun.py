"""A trainer that loses one of two groups ends with its schedule, and says what is left."""

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of

DEADLINE_S = 240.0

# The plan has 40 steps. Group 1 fails for good in the fifth.
DATA = """
import os, sys, torch
os.chdir(sys.argv[1])
x = torch.randn(80, 4)

def loss_of(net, x, step):
    if step == 4 and os.environ["REPLICA_GROUP_ID"] == "1":
        os.kill(os.getpid(), 9)
    open("last", "w").write(str(step + 1))
    return net(x).square().mean()
"""

HUGGING_FACE = """
from transformers import Trainer, TrainingArguments
from everstep.integrations.huggingface import prepare

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": loss_of(super().forward, x, trainer.state.global_step)}

options = dict(num_train_epochs=4, per_device_train_batch_size=4)
trainer = Trainer(Net(4, 1), TrainingArguments("out", use_cpu=True, **options), None, [{"x": it} for it in x])
prepare(trainer)
trainer.train(resume_from_checkpoint=True)
"""

LIGHTNING = """
from everstep.integrations.lightning import EverstepStrategy
from everstep.integrations.lightning.package import import_lightning
pl = import_lightning()

class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)
    def training_step(self, x):
        return loss_of(self.net, x, self.global_step)
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

saves = [pl.callbacks.ModelCheckpoint("out", save_last=True)]
trainer = pl.Trainer(strategy=EverstepStrategy(), max_epochs=4, callbacks=saves)
trainer.fit(Net(), torch.utils.data.DataLoader(x, batch_size=4), ckpt_path="last")
"""

ACCELERATE = """
from accelerate import Accelerator
from everstep.integrations.accelerate import prepare

accelerator = Accelerator(cpu=True)
manager = prepare(accelerator)
net = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(x, batch_size=4)
optimizer = torch.optim.AdamW(net.parameters())
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 4 * len(loader))
net, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)
if os.path.exists("out"):
    accelerator.load_state("out")
for epoch in loader.epochs(4):
    for x in loader:
        accelerator.backward(loss_of(net, x, manager.current_step()))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    accelerator.save_state("out")
accelerator.end_training()
"""


def run(spawn, tmp_path, source, code=None):
    options = ["--no-standby", "--replica-groups", "2", "--max-restarts", "0"]
    command = [*options, script(tmp_path, DATA + source), str(tmp_path)]
    job = start_agent(spawn, tmp_path, *command, as_typed=True, HF_HUB_OFFLINE="1")
    assert code in (job.wait(DEADLINE_S), None), stderr_of(job)
    return stderr_of(job)


@pytest.mark.extra
@pytest.mark.parametrize(
    "source", [HUGGING_FACE, LIGHTNING, ACCELERATE], ids=["huggingface", "lightning", "accelerate"]
)
def test_the_training_ends_at_its_planned_step_and_a_second_job_adds_none(spawn, tmp_path, source):
    log = run(spawn, tmp_path, source)
    assert "ends at step 40 with its learning rate schedule. 144 samples" in log, log
    assert (tmp_path / "last").read_text() == "40"
    (tmp_path / "last").unlink()
    log = run(spawn, tmp_path, source)
    assert "Traceback" not in log, log
    assert not (tmp_path / "last").exists(), log


@pytest.mark.extra
def test_a_gather_in_lightnings_training_step_is_refused(spawn, tmp_path):
    source = LIGHTNING.replace("loss_of(self.net, x,", "loss_of(self.net, self.all_gather(x),")
    assert "would not reach the other processes" in run(spawn, tmp_path, source, code=90)
    assert not (tmp_path / "last").exists()


@pytest.mark.extra
def test_a_loop_with_two_steps_for_each_batch_finishes_its_epochs(spawn, tmp_path):
    source = ACCELERATE.replace(
        "        scheduler.step()\n",
        "        optimizer.zero_grad()\n"
        "        accelerator.backward(loss_of(net, x, manager.current_step()))\n"
        "        optimizer.step()\n"
        "        scheduler.step()\n",
    )
    arguments = [script(tmp_path, DATA + source), str(tmp_path)]
    alone = spawn(arguments, env={"REPLICA_GROUP_ID": "0"})
    assert alone.wait(DEADLINE_S) == 0, alone.output()
    assert (tmp_path / "last").read_text() == "160", alone.output()
