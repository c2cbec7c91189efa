"""A model whose weights count its steps, for the scripts that tests write inline (tiny_jobs.py)."""

import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

import everstep as es
from tests.memory.scripts import save_unseen, wait_for_save

RANK = int(os.environ.get("RANK", "0"))


class Tiny:
    def __init__(self, width=8192, **options):
        if os.environ.get("WORLD_SIZE", "1") != "1" and not dist.is_initialized():
            dist.init_process_group("gloo")
        self.model = torch.nn.Linear(width, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.progress = {"step": 0}
        self.objects = {"model": self.model, "optimizer": self.optimizer, "progress": self.progress}
        self.memory = es.MemoryCheckpointer(self.objects, **{"every_steps": 2} | options)

    def train(self, amount=1.0):
        """Add the amount to each weight, once the latest save is complete."""
        wait_for_save(self.memory)
        self.train_at_once(amount)

    def train_at_once(self, amount=1.0):
        if dist.is_initialized():
            dist.barrier()
        self.model.weight.grad = torch.full_like(self.model.weight, -amount)
        self.optimizer.step()
        self.progress["step"] += 1
        say("ran", self.progress["step"])
        if dist.is_initialized():
            dist.barrier()

    def save(self):
        if RANK == 0:
            save_unseen((self.model.state_dict(), self.progress), "own.pt")

    def load(self):
        if Path("own.pt").exists():
            weights, progress = torch.load("own.pt")
            self.model.load_state_dict(weights)
            self.progress.update(progress)
        return self.progress["step"]

    def halt(self, name="halt"):
        """The first time, wait until the test removes the file `name`, or the ranks are to stop."""
        if once(name):
            # A second rank must not empty the file while the test reads it.
            Path(f"{name}.{RANK}").write_text(str(os.getpid()))
            os.replace(f"{name}.{RANK}", name)
            schedule = self.memory._session.saver.schedule
            until(lambda: not Path(name).exists() or schedule.stop_step < float("inf"))

    def finish(self):
        say("weight", self.model.weight.mean().item())


def say(*words):
    if RANK == 0:
        print(*words, flush=True)


def once(name):
    """Return True at this rank's first call with the name, over all attempts and jobs."""
    marker = Path(f"once-{name}-{RANK}")
    is_first = not marker.exists()
    marker.touch()
    return is_first


def until(condition):
    while not condition():
        time.sleep(0.005)


def die():
    os.kill(os.getpid(), signal.SIGKILL)
