"""A dataset with bad samples, for scripts whose options are a JSON argument (jobs.py).

An epoch has BATCHES batches, which are numbered through all epochs. The option `bad` gives some of
them a fault, in a sample that the second of two ranks gets. `events` happen at a step, with any data.
"""

import json
import os
import signal
import sys
import time
import types
from pathlib import Path

import torch
from torch import nn

BATCHES = 10
WIDTH = 12
RANK = int(os.environ.get("RANK", "0"))
WORLD_SIZE = int(os.environ.get("WORLD_SIZE", "1"))
_CODES = {"too long": 1, "crashes": 2, "nan gradient": 3}


def bad_sample(batch):
    return batch % BATCHES * WIDTH + 5


def read_options(**defaults):
    """With `removed`, the script trains without Everstep, and its sampler leaves those batches out."""
    common = {"bad": {}, "events": {}, "removed": None, "memory": {}, "epochs": 3, "noise": 0.01}
    options = types.SimpleNamespace(**common | defaults | json.loads(sys.argv[1]))
    options.memory = {"every_steps": 4, "max_skips": 5} | options.memory
    os.chdir(options.folder)
    if RANK == 0:
        print("started", flush=True)
    return options


def once(name):
    marker = Path(f"once-{name}")
    is_first = not marker.exists()
    marker.touch()
    return is_first


class Samples(torch.utils.data.Dataset):
    def __init__(self, options):
        self.options = options
        self.epoch = 0
        self.inputs = torch.randn(BATCHES * WIDTH, 4, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        batch = self.epoch * BATCHES + index // WIDTH
        fault = self.options.bad.get(str(batch)) if index == bad_sample(batch) else None
        if fault == "raises":
            raise ValueError("cannot decode the image")
        if fault == "crashes the loader":
            os.kill(os.getpid(), signal.SIGSEGV)
        x = self.inputs[index]
        if self.options.noise:
            x = x + self.options.noise * torch.randn(4)
        y = x.sum(0, keepdim=True).tanh() + {"nan": torch.nan, "spike": 1e3}.get(fault, 0)
        return {"number": batch, "x": x, "y": y, "code": _CODES.get(fault, 0)}


def make_model(dropout=0.1):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 1))


def loss_of(model, batch, event=None, step=0):
    code = batch["code"].max().item()
    is_last_rank = RANK == WORLD_SIZE - 1
    if code == _CODES["too long"]:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 GiB")
    if code == _CODES["crashes"]:
        os.kill(os.getpid(), signal.SIGSEGV)
    if event == "dies once" and is_last_rank and once(step):
        os.kill(os.getpid(), signal.SIGKILL)
    if event == "dies twice" and is_last_rank and (once(step) or once(-step)):
        os.kill(os.getpid(), signal.SIGKILL)
    while event == "holds" and not Path("go").exists():
        time.sleep(0.01)
    if event == "bug":
        raise KeyError("accuracy")
    if event == "outage" and is_last_rank and (once(step) or once(-step)):
        raise ConnectionError("the server does not answer")
    output = model(batch["x"])
    loss = (output - batch["y"]).square().mean()
    if code == _CODES["nan gradient"]:
        loss = loss + (0 * output).abs().sqrt().sum()
    is_nan = event == "diverges" or (event == "nan once" and is_last_rank and once(step))
    return loss * torch.nan if is_nan else loss


def write_result(model, trained, skipped=(), **others):
    weights = [it.full_tensor() if hasattr(it, "full_tensor") else it for it in model.parameters()]
    result = {
        "weights": torch.cat([it.detach().flatten() for it in weights]).tolist(),
        "trained": trained,
        "skipped": [[it.step, it.steps, list(it.indices)] for it in skipped],
    }
    Path(f"result-{RANK}.json").write_text(json.dumps(result | others))
