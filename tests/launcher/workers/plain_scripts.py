"""Training scripts that know nothing of Everstep. After 30 steps their last rank hangs."""

HANGS = "threading.Event().wait()  # hangs"
_MODEL = f"""
import os, threading, torch
import torch.distributed as dist

class Net(torch.nn.Module):
    passes = 0

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 2)

    def forward(self, x):
        self.passes += 1
        if self.passes > 30 and int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1:
            {HANGS}
        return {{"loss": self.layer(x).square().mean()}}

data = [{{"x": torch.randn(4)}} for _ in range(1000)]
"""
_LOOP = """
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while True:
    optimizer.zero_grad()
    model(torch.randn(2, 4))["loss"].backward()
    optimizer.step()
"""
ONE_PROCESS = f"{_MODEL}\nmodel = Net(){_LOOP}"
DDP = f"""{_MODEL}
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Net()){_LOOP}"""
FSDP = f"""{_MODEL}
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
model = fully_shard(Net(), mesh=init_device_mesh("cpu", (2,))){_LOOP}"""
HUGGING_FACE = f"""{_MODEL}
from transformers import Trainer, TrainingArguments
arguments = TrainingArguments(
    os.environ["TMPDIR"], use_cpu=True, ddp_backend="gloo", report_to=[], save_strategy="no"
)
Trainer(model=Net(), args=arguments, train_dataset=data).train()
"""
LIGHTNING = f"""{_MODEL}
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net()

    def training_step(self, batch):
        return self.net(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", logger=False, enable_checkpointing=False
)
trainer.fit(Module(), torch.utils.data.DataLoader(data, batch_size=2))
"""


def line_of(source: str, text: str = HANGS) -> int:
    return source[: source.index(text)].count("\n") + 1
