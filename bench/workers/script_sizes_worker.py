"""The training script of bench/memory/script_sizes.py. It is killed once, and logs its CPU time."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

import everstep as es

STEPS = 22
EVERY_STEPS = 6
KILLED_AT = 20
WIDTH = 8


class Ordinary:
    """A small model and its loader. Each subclass adds one thing that grows with `size`."""

    layers = 2

    def __init__(self, _size):
        self.model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(self.layers)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.loader = DataLoader(TensorDataset(torch.ones(STEPS, 1)))
        # The script's own checkpoint has this too. Everstep must find it.
        self.extra = None

    def update(self, _memory):
        self.optimizer.step()

    def after_step(self, step):
        pass


class Layers(Ordinary):
    def __init__(self, size):
        self.layers = size
        super().__init__(size)


class OwnUpdate(Layers):
    def update(self, memory):
        with torch.no_grad():
            for parameter in self.model.parameters():
                parameter.sub_(parameter.grad, alpha=0.01)
        if memory is not None:
            memory.step()


class Counts(Ordinary):
    def __init__(self, size):
        super().__init__(size)
        self.extra = dict.fromkeys(range(size), 0)

    def after_step(self, step):
        self.extra[step] += 1


class Seen(Ordinary):
    def __init__(self, size):
        super().__init__(size)
        self.extra = set(range(size))

    def after_step(self, step):
        self.extra.add(-step)


class History(Ordinary):
    def __init__(self, size):
        super().__init__(size)
        self.extra = [it / 3 for it in range(size)]

    def after_step(self, step):
        self.extra.append(step / 3)


class Split(Ordinary):
    def __init__(self, size):
        super().__init__(size)
        training, _ = random_split(TensorDataset(torch.ones(size, 1)), [0.9, 0.1])
        self.loader = DataLoader(training, shuffle=True)


class Wrapped(Ordinary):
    def __init__(self, size):
        super().__init__(size)
        self.loader = logged(DataLoader(TensorDataset(torch.ones(size, 1)), shuffle=True))


class Log(Ordinary):
    def __init__(self, size):
        super().__init__(size)
        Path("metrics.csv").write_text("step\n")
        self.rows = size // STEPS

    def after_step(self, step):
        with open("metrics.csv", "a") as file:
            file.write(f"{step:>63}\n" * self.rows)


def logged(loader):
    for batch in loader:  # noqa: UP028
        yield batch


def note(event):
    with open("events", "a") as file:
        file.write(f"{event} {time.process_time()}\n")


def train(script, step, memory=None):
    note(step)
    if step == KILLED_AT and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    # A save in the background ends during this pause, which takes no CPU time.
    time.sleep(0.05)
    script.optimizer.zero_grad()
    script.model(torch.ones(1, WIDTH)).sum().backward()
    script.update(memory)
    script.after_step(step)


def with_torch_save(script):
    note("setup")
    first_step = 0
    if Path("own.pt").exists():
        saved = torch.load("own.pt")
        script.model.load_state_dict(saved["model"])
        script.optimizer.load_state_dict(saved["optimizer"])
        script.extra, first_step = saved["extra"], saved["step"]
    for step, _ in zip(range(first_step, STEPS), script.loader, strict=False):
        train(script, step)
        if (step + 1) % EVERY_STEPS == 0:
            states = {
                "model": script.model.state_dict(),
                "optimizer": script.optimizer.state_dict(),
            }
            torch.save(states | {"extra": script.extra, "step": step + 1}, "own.pt")


def with_memory(script):
    note("setup")
    objects = {"model": script.model, "optimizer": script.optimizer}
    memory = es.MemoryCheckpointer(objects, every_steps=EVERY_STEPS)
    for step, _ in memory.enumerate(script.loader):
        train(script, step, memory)
        if step == STEPS - 1:
            break


def with_groups(script):
    note("setup")
    with es.Manager() as manager:
        script.model = es.DistributedDataParallel(manager, script.model)
        script.optimizer = es.Optimizer(manager, script.optimizer)
        es.Checkpointer(manager, "checkpoints", every_steps=EVERY_STEPS)
        for step in manager.steps(STEPS):
            train(script, step)


if __name__ == "__main__":
    way, kind, size = sys.argv[1:]
    globals()[f"with_{way}"](globals()[kind](int(size)))
