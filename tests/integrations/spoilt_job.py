"""One epoch of a trainer that meets a fault: `spoilt_job.py TRAINER FAULT FOLDER`.

The model has a weight for each sample, which shows whether the job has trained on it.
"""

import json
import os
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

SAMPLES = 192
BATCH = 4
ACCUMULATION = 2
# They come in the first step, in a step's second batch, and at the very end.
NOT_FINITE = (13, 77, SAMPLES - 1)
UNREADABLE = 77


class Numbers:
    def __init__(self, fault):
        self.fault = fault

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if self.fault == "unreadable" and index == UNREADABLE:
            raise OSError("the file is truncated")
        is_bad_sample = self.fault == "samples" and index in NOT_FINITE
        is_bad_machine = self.fault == "machine" and os.environ["REPLICA_GROUP_ID"] == "0"
        is_nan = is_bad_sample or (is_bad_machine and index >= 48)
        return {"index": index, "factor": torch.nan if is_nan else 1.0}


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(SAMPLES))

    def forward(self, index, factor):
        return {"loss": (self.weights[index] * factor).sum()}


def with_huggingface(net, data):
    from transformers import Trainer, TrainingArguments

    from everstep.integrations.huggingface import prepare

    args = TrainingArguments(
        num_train_epochs=1,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        train_sampling_strategy="sequential",
        lr_scheduler_type="constant",
        use_cpu=True,
    )
    trainer = Trainer(model=net, args=args, train_dataset=data)
    prepare(trainer)
    trainer.train()


def with_lightning(net, data):
    import lightning

    from everstep.integrations.lightning import EverstepStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    strategy = EverstepStrategy()
    trainer = lightning.Trainer(
        strategy=strategy, max_epochs=1, accumulate_grad_batches=ACCUMULATION
    )
    trainer.fit(Module(), DataLoader(data, batch_size=BATCH))


def with_accelerate(net, data):
    from accelerate import Accelerator

    from everstep.integrations.accelerate import prepare

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    prepare(accelerator)
    adam = torch.optim.AdamW(net.parameters())
    model, optimizer, loader = accelerator.prepare(net, adam, DataLoader(data, batch_size=BATCH))
    for _ in loader.epochs(1):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
    accelerator.end_training()


TRAINERS = {
    "transformers": with_huggingface,
    "lightning": with_lightning,
    "accelerate": with_accelerate,
}

if __name__ == "__main__":
    trainer_name, fault, folder = sys.argv[1:]
    os.chdir(folder)
    trained = Net()
    TRAINERS[trainer_name](trained, Numbers(fault))
    Path(f"weights-{os.getpid()}.json").write_text(json.dumps(trained.weights.tolist()))
