"""A trainer that loses one of two groups says that its epochs will outlast the schedule."""

import re

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until
from tests.support.webhook import webhook

DEADLINE_S = 240.0

# The plan has 40 steps. Group 1 fails for good in the fifth, and group 0 waits for the notification.
DATA = """
import os, sys, time, torch
os.chdir(sys.argv[1])
x = torch.randn(160, 4)

def loss_of(net, x, step):
    if step == 4 and os.environ["REPLICA_GROUP_ID"] == "1":
        os.kill(os.getpid(), 9)
    while step == 20 and not os.path.exists("notified"):
        time.sleep(0.01)
    return net(x).square().mean()
"""

HUGGING_FACE = """
from transformers import Trainer, TrainingArguments
from everstep.integrations.huggingface import prepare

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": loss_of(super().forward, x, trainer.state.global_step)}

options = dict(num_train_epochs=2, per_device_train_batch_size=4, save_strategy="no")
trainer = Trainer(Net(4, 1), TrainingArguments("out", use_cpu=True, **options), None, [{"x": it} for it in x])
prepare(trainer)
trainer.train()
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

trainer = pl.Trainer(strategy=EverstepStrategy(), max_epochs=2, enable_progress_bar=False)
trainer.fit(Net(), torch.utils.data.DataLoader(x, batch_size=4))
"""

ACCELERATE = """
from accelerate import Accelerator
from everstep.integrations.accelerate import prepare

accelerator = Accelerator(cpu=True)
manager = prepare(accelerator)
net = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(x, batch_size=4)
optimizer = torch.optim.AdamW(net.parameters())
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 2 * len(loader))
net, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)
for epoch in loader.epochs(2):
    for x in loader:
        accelerator.backward(loss_of(net, x, manager.current_step()))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
accelerator.end_training()
"""


@pytest.mark.extra
@pytest.mark.parametrize(
    ("source", "remedy"),
    [
        (HUGGING_FACE, "pass max_steps=40 to end with the schedule, or exact=True"),
        (LIGHTNING, "pass max_steps=40 to the Trainer"),
        (ACCELERATE, "leave the loop once manager.current_step() is 40"),
    ],
    ids=["huggingface", "lightning", "accelerate"],
)
def test_the_log_and_a_notification_give_the_steps_and_the_remedy(spawn, tmp_path, source, remedy):
    with webhook() as receiver:
        options = ["--no-standby", "--replica-groups", "2", "--max-restarts", "0"]
        command = [*options, "--notify", receiver.url, script(tmp_path, DATA + source)]
        job = start_agent(
            spawn, tmp_path, *command, str(tmp_path), as_typed=True, HF_HUB_OFFLINE="1"
        )
        wait_until(lambda: receiver.texts("schedule-overrun") or not job.is_alive(), DEADLINE_S)
        (tmp_path / "notified").touch()
        job.wait(DEADLINE_S)

    (warning,) = re.findall(r"with 1 of 2 replica groups, the epochs will .*", stderr_of(job))
    assert re.search(r"take 7[67] steps instead of 40\.", warning), warning
    assert remedy in warning
    assert remedy in receiver.texts("schedule-overrun")[0]
