"""What it costs to compare the weights of the replica groups in each step.

    python bench/replica_groups/comparison.py [--blocks 50] [--json]

Microseconds a step for the digest that a member brings to the vote: min / median / max over blocks of steps.
The rows "for emergency saves" time the fingerprint that a Checkpointer takes of the weights in each step.
"""

import argparse
import json
import os
import platform
import statistics
import time
from collections.abc import Callable

import torch
from torch import nn

from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.divergence.fingerprint import Fingerprint
from everstep.replica_groups.engine.state.registry import Part, Registry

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


def measure_digest(model: nn.Module, blocks: int) -> list[float]:
    registry = Registry()
    for name, owner in (("model", model), ("optimizer", torch.optim.SGD(model.parameters()))):
        registry.add(Part(name, owner.state_dict, owner.load_state_dict, owner))
    comparison = Comparison(registry)
    return measure(comparison.digest, blocks)


def measure_fingerprint(model: nn.Module, blocks: int) -> list[float]:
    parameters = list(model.parameters())
    return measure(lambda _: Fingerprint(parameters), blocks)


def measure(work: Callable[[int], object], blocks: int) -> list[float]:
    """Time the work of steps that follow each other, as in training."""
    for step in range(STEPS):
        work(step)
    times = []
    for _ in range(blocks):
        begun = time.perf_counter()
        for step in range(STEPS):
            work(step)
        times.append((time.perf_counter() - begun) / STEPS * 1e6)
    return [round(figure(times), 1) for figure in (min, statistics.median, max)]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--blocks", type=int, default=50, help=f"of {STEPS} steps")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    found = {}
    for name, model in models().items():
        found[name] = measure_digest(model, arguments.blocks)
        found[f"{name}, for emergency saves"] = measure_fingerprint(model, arguments.blocks)
    if arguments.json:
        print(json.dumps(found))
        return
    print(
        f"Python {platform.python_version()}, torch {torch.__version__}, load {os.getloadavg()[0]:.1f}"
    )
    for name, row in found.items():
        print(f"{name:50} {' / '.join(map(str, row))}")


if __name__ == "__main__":
    main()
