"""A small training script with a Checkpointer, and ways to look at what it leaves behind."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import FileSystemReader

import everstep as es
from tests.support.kit.loop import make_step, wrap
from tests.support.waiting import wait_until


def make_net() -> torch.nn.Module:
    return torch.nn.Sequential(
        torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
    )


class Training:
    """A script alone: `run` is one start of it, from `net`'s weights."""

    def __init__(self, folder: str | Path, **options: Any) -> None:
        self.folder = folder
        self.options = {"retry_s": 0} | options
        self.began_at = -1
        self.seen: list[tuple[int, torch.Tensor]] = []  # after each step: its number, and a weight

    def run(
        self,
        steps: int,
        net: torch.nn.Module | None = None,
        after_step: Callable[[int], object] = lambda step: None,
    ) -> torch.nn.Module:
        """Train up to step `steps`."""
        net = net or make_net()
        # Each start records its own steps.
        with es.Manager(ignore=["seen"]) as manager:
            adam = torch.optim.AdamW(net.parameters())
            # its state has integers for keys
            scheduler = torch.optim.lr_scheduler.MultiStepLR(adam, [3, 6])
            model, optimizer = wrap(manager, net, adam, schedulers=[scheduler])
            es.RngState(manager)
            es.Checkpointer(manager, self.folder, **self.options)
            self.began_at = manager.current_step()
            for _ in manager.steps(steps):
                result = make_step(model, optimizer, torch.randn(6, 4))
                self.seen.append((result.step, next(net.parameters()).detach().clone()))
                after_step(result.step)
        return net


class Drifting(Training):
    """A script without an optimizer, for tests that start it a hundred times."""

    def run(self, steps, net=None, after_step=lambda step: None):
        net = net or torch.nn.Linear(4, 1)
        with es.Manager() as manager:
            manager.register("model", net)
            es.Checkpointer(manager, self.folder, **self.options)
            manager.start_step()
            self.began_at = manager.current_step()
            for step in manager.steps(steps):
                assert manager.should_commit()
                torch.nn.init.normal_(net.weight)
                after_step(step + 1)
        return net


def saved(folder: Path) -> list[int]:
    return sorted(int(path.name.removeprefix("step-")) for path in folder.glob("step-*"))


def same(one: torch.nn.Module, other: torch.nn.Module) -> bool:
    pairs = zip(one.state_dict().values(), other.state_dict().values(), strict=True)
    return all(torch.equal(a, b) for a, b in pairs)


def wait_for_saves(*_: object) -> None:
    """Return when nothing is being written. As `after_step` it makes every save come when due."""
    for thread in threading.enumerate():
        if thread.name == "everstep-checkpoint-clock":
            _join(thread)


def _join(thread: threading.Thread) -> None:
    """Another rank or group may be starting the thread right now, and then `join` would raise."""
    wait_until(lambda: thread.is_alive() or thread not in threading.enumerate())
    thread.join()


def diverge(training, at, steps, value=torch.nan, net=None):
    net = net or torch.nn.Linear(4, 1)

    def after_step(step):
        wait_for_saves()
        if step == at:
            net.bias.data[0] = value

    training.run(steps, net, after_step)


def contents(folder: Path) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def flip(file: Path, at: int) -> None:
    data = bytearray(file.read_bytes())
    data[at] ^= 0x40
    file.write_bytes(data)


def flip_in(checkpoint: Path, name: str) -> None:
    """Change a byte in the middle of the part that holds the value of this name."""
    places = FileSystemReader(checkpoint).read_metadata().storage_data
    place = next(place for index, place in places.items() if index.fqn == name)
    flip(checkpoint / place.relative_path, place.offset + place.length // 2)
