"""What it costs to compare the weights of the replica groups in each step.

    python bench/comparison.py [--blocks 50] [--json]

Microseconds a step for the digest that a member brings to the vote: min / median / max over blocks of steps.
"""

import argparse
import json
import os
import platform
import statistics
import time

import torch
from torch import nn

from everstep.engine.comparison import Comparison

STEPS = 200


def models() -> dict[str, nn.Module]:
    """By what is said of them."""
    return {
        "1.2 k parameters, 4 tensors": nn.Sequential(
            nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 5)
        ),
        "1 M parameters, 4 tensors": nn.Sequential(
            nn.Linear(1000, 500), nn.ReLU(), nn.Linear(500, 1000)
        ),
        "88 M parameters, 364 tensors": nn.Transformer(512, 8, 12, 12, 2048, batch_first=True),
    }


def measure(model: nn.Module, blocks: int) -> list[float]:
    """Of digests in steps that follow each other, as in training."""
    comparison = Comparison()
    comparison.watch("model", model)
    comparison.watch("optimizer", torch.optim.SGD(model.parameters()))
    for step in range(STEPS):
        comparison.digest(step)
    times = []
    for _ in range(blocks):
        begun = time.perf_counter()
        for step in range(STEPS):
            comparison.digest(step)
        times.append((time.perf_counter() - begun) / STEPS * 1e6)
    return [round(figure(times), 1) for figure in (min, statistics.median, max)]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--blocks", type=int, default=50, help=f"of {STEPS} steps")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    found = {name: measure(model, arguments.blocks) for name, model in models().items()}
    if arguments.json:
        print(json.dumps(found))
        return
    print(
        f"Python {platform.python_version()}, torch {torch.__version__}, load {os.getloadavg()[0]:.1f}"
    )
    for name, row in found.items():
        print(f"{name:30} {' / '.join(map(str, row))}")


if __name__ == "__main__":
    main()
