"""What the search for an ordinary script's variables adds to a save, beside the save without it.

python bench/memory/variables.py [--layers 25] [--teacher] [--project] [--emulated] [--json]

The script has a transformer with 12 tensors in each layer, a scheduler, a scaler, 150 arguments,
counters, a history and a dataset. With `--teacher`, it also has a frozen copy of the model. On
emulated GPUs (tests/support/fakegpu), --emulated also counts how often the host waits for a GPU.
With `--project`, SymPy's more than 400 modules count as the script's own, and each step calls it.
"""

import argparse
import contextlib
import copy
import importlib
import importlib.util
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

import msgspec
import torch
from torch import nn

from everstep.memory.nodes.buffers import Buffer
from everstep.memory.state_files import StateView
from everstep.state.found.found_state import FoundState
from everstep.state.found.rules import Rules
from everstep.state.found.script import Script
from everstep.state.objects import Objects

SAVES = 30
WIDTH = 16


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = 0.1
        self.norms = nn.ModuleList(nn.LayerNorm(WIDTH) for _ in range(2))
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))

    def forward(self, x):
        for index, norm in enumerate(self.norms):
            x = x + self.scale * self.layers[index + 2](self.layers[index](norm(x)).relu())
        return x


def import_project(folder):
    """Import SymPy from a folder that no installer knows, so that it is no library."""
    Path(folder, "sympy").symlink_to(Path(importlib.util.find_spec("sympy").origin).parent)
    sys.path[:0] = [folder]
    return importlib.import_module("sympy")


def measured(save, host_waits):
    """Return the CPU time of a save in milliseconds, and the number of its waits for a GPU."""
    with host_waits() if host_waits else contextlib.nullcontext(()) as waits:
        began_at = time.thread_time()
        save()
        return 1000 * (time.thread_time() - began_at), len(waits)


def saving_steps(objects, results, host_waits):
    """Count steps, and save before each one: once without the variables, and once with them."""
    script = Script("__main__")
    found = FoundState(objects, script, Rules(script), ["results"], [])
    found.begin()
    own, slice_ = Buffer(), Buffer()

    def save(variables=None, position=b""):
        StateView(objects.state(()) | (variables or {}), position, set()).copy(own, slice_, 0, 1)

    def save_with_variables():
        saved = found.save(is_final=False)
        save(saved.state, msgspec.msgpack.encode(saved.record))

    for step in range(SAVES):
        yield step
        results.append((measured(save, host_waits), measured(save_with_variables, host_waits)))


def train(args, results, project):
    device = "cuda" if args.emulated or torch.cuda.is_available() else "cpu"
    model = nn.Sequential(*(Block() for _ in range(args.layers))).to(device)
    teacher = copy.deepcopy(model).requires_grad_(False) if args.teacher else None
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, SAVES)
    scaler = torch.amp.GradScaler(device)
    config = argparse.Namespace(**{f"option_{it}": it for it in range(150)})
    data = torch.randn(100_000, WIDTH, device=device)
    tokens, best, history, running = 0, float("inf"), [], torch.zeros((), device=device)
    objects = Objects({"model": model, "optimizer": optimizer})
    host_waits = (
        importlib.import_module("tests.support.fakegpu").host_waits if args.emulated else None
    )
    for step in saving_steps(objects, results, host_waits):
        x = data[step : step + config.option_4]
        loss = (model(x) - (x if teacher is None else teacher(x))).square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        optimizer.zero_grad()
        tokens += x.numel()
        if project:
            project.expand((project.Symbol("x") + step) ** 2)
        running += loss.detach()
        best = min(best, loss.item())
        history.append({"step": step, "best": best, "tokens": tokens})


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--layers", type=int, default=25)
    parser.add_argument("--teacher", action="store_true")
    parser.add_argument("--project", action="store_true")
    parser.add_argument("--emulated", action="store_true")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    results = []
    with tempfile.TemporaryDirectory() as folder:
        train(args, results, import_project(folder) if args.project else None)
    without_ms = statistics.median(plain[0] for plain, _ in results)
    added_ms = statistics.median(found[0] - plain[0] for plain, found in results)
    figures = {
        "save_without_search_ms": round(without_ms, 2),
        "added_ms": round(added_ms, 2),
        "first_save_ms": round(results[0][1][0], 2),
        "ratio": round(1 + added_ms / without_ms, 2),
        "waits_without_search": max(plain[1] for plain, _ in results[1:]),
        "added_waits": max(found[1] - plain[1] for plain, found in results[1:]),
    }
    print(json.dumps(figures) if args.json else "\n".join(f"{k}: {v}" for k, v in figures.items()))


if __name__ == "__main__":
    main()
