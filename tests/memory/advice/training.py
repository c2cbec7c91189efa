"""What the scripts of these tests import. Their results are the same on any number of ranks.

If the file "disturbance" has "kill 7" or "stop 7", that happens after a process's seventh step.
"""

import importlib
import itertools
import json
import os
import queue
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, DistributedSampler

from everstep.settings.worker_environment import memory_server_address
from tests.support.sessions import latest_session

# The scripts are a few lines at module level, which a loader's workers must not run again.
torch.multiprocessing.set_start_method("fork", force=True)

RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))
SAMPLES = 48
BATCH = 4
STEPS = SAMPLES // BATCH
DATA = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
OPTIONS = {"every_steps": 2, "directory": "resume" if memory_server_address() else None}


class Meter:
    def __init__(self):
        self.total = 0.0
        self.count = 0

    def add(self, batch):
        self.total += batch.square().sum().item()
        self.count += len(batch)

    def mean(self):
        return over_ranks(self.total) / over_ranks(self.count)


class CountingStream:
    position = 0

    def next_batch(self):
        self.position += BATCH
        return batch_at(self.position - BATCH)

    def __iter__(self):
        while True:
            yield self.next_batch()

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def build():
    """Return the model and the optimizer, and arrange the disturbance."""
    if RANKS > 1:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2, dtype=torch.float64)
    if RANKS > 1:
        model = torch.nn.parallel.DistributedDataParallel(model)
    arrange_disturbance()
    return model, torch.optim.Adam(model.parameters(), lr=0.05)


def arrange_disturbance():
    if Path("disturbance").exists():
        kind, step = Path("disturbance").read_text().split()
        steps = itertools.count(1)
        register_optimizer_step_post_hook(lambda *_: _after_step(kind, next(steps) == int(step)))


def _after_step(kind, is_due):
    session = latest_session()
    schedule = session.saver.schedule if session else None
    while schedule and not schedule.is_idle:
        time.sleep(0.001)
    if not is_due:
        return
    if RANK == 0:
        Path("disturbance").unlink()
        if kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        os.kill(int(Path("agent").read_text()), signal.SIGTERM)
    while kind == "stop" and schedule and schedule.stop_step == float("inf"):
        time.sleep(0.005)


def make_loader(batch=BATCH, shuffle=False, **options):
    if shuffle:
        return DataLoader(DATA, batch, shuffle=True, **options)
    sampler = DistributedSampler(DATA, RANKS, RANK, shuffle=False)
    return DataLoader(DATA, batch // RANKS, sampler=sampler, **options)


def batch_at(sample):
    """Return this rank's part of the batch that begins at this sample."""
    return DATA[(sample + torch.arange(BATCH)[RANK::RANKS]) % SAMPLES]


def loss_of(model, batch):
    return (model(batch) - batch[:, :2].flip(1)).square().mean()


def train(model, optimizer, batch):
    optimizer.zero_grad()
    loss_of(model, batch).backward()
    optimizer.step()


def over_ranks(number):
    total = torch.tensor(number, dtype=torch.float64)
    if RANKS > 1:
        dist.all_reduce(total)
    return total.item()


def finish(model, result):
    whole = [it.full_tensor() if hasattr(it, "full_tensor") else it for it in model.parameters()]
    weights = torch.cat([it.flatten() for it in whole]).tolist()
    if RANK == 0:
        Path("result.json").write_text(json.dumps([*weights, *result]))
    if RANKS > 1:
        dist.barrier()
        dist.destroy_process_group()


def hold():
    """Wait until the file "go" exists, or the job is asked to stop at a step boundary."""
    if not memory_server_address():
        return
    schedule = latest_session().saver.schedule
    Path(f"held-{RANK}").touch()
    while not Path("go").exists() and schedule.stop_step == float("inf"):
        time.sleep(0.005)


def prefetched(batches):
    """Yield each batch only after reading the next."""
    waiting = next(batches)
    for batch in batches:
        yield waiting
        waiting = batch
    yield waiting


def prefetched_by_thread(batches):
    """Return an iterator over a queue that a thread has filled already, and keeps filling."""
    waiting = queue.Queue(2)

    def fill():
        for batch in batches:
            waiting.put(batch)
        waiting.put(None)

    threading.Thread(target=fill, daemon=True).start()
    while not waiting.full():
        time.sleep(0.005)
    return itertools.takewhile(
        lambda it: it is not None, (waiting.get() for _ in itertools.count())
    )


def blank():
    """Return a model for `finish`, in a training whose weights are meant to differ."""
    return torch.nn.ParameterList([torch.zeros(1)])


def deepspeed_engine(model, zero):
    import deepspeed

    # This operator would compile for minutes, and Gloo will do.
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    config = {"train_micro_batch_size_per_gpu": BATCH, "zero_optimization": zero}
    optimizer = torch.optim.AdamW(model.float().parameters(), lr=0.05)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def lightning_fit(model, optimizer, loaders, callbacks=(), accumulation=1, **options):
    """Train for one epoch. Several loaders give the halves of each batch."""
    import lightning.pytorch as pl

    from everstep.integrations.lightning import MemoryCheckpointCallback

    class Regression(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = getattr(model, "module", model)

        def training_step(self, x):
            return loss_of(self.net, torch.cat(x) if isinstance(x, list) else x)

        def configure_optimizers(self):
            return optimizer

    callbacks = [*callbacks, MemoryCheckpointCallback(**OPTIONS, **options)]
    plain = {"logger": False, "enable_checkpointing": False, "precision": "64-true"}
    plain["accumulate_grad_batches"] = accumulation
    trainer = pl.Trainer(
        max_epochs=1, accelerator="cpu", devices=RANKS, callbacks=callbacks, **plain
    )
    trainer.fit(Regression(), loaders)
