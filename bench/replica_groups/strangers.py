"""How much longer a step takes while callers without the token besiege every port of a job.

    python bench/replica_groups/strangers.py [--blocks 5] [--steps 300] [--json]

Three groups train on the loopback interface. Blocks of steps without and with the callers take
turns. The callers send noise and wrong tokens, and keep up to 2,000 connections open.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from tests.security.strangers import Strangers
from tests.support.kit.job import Job, Running


def step_ms(job: Job, members: list[Running], steps: int) -> float:
    began_at, first = time.monotonic(), members[0].step
    job.until_steps(members, first + steps)
    return 1000 * (time.monotonic() - began_at) / (members[0].step - first)


def measure(blocks: int, steps: int) -> dict[str, float]:
    alone, besieged = [], []
    with tempfile.NamedTemporaryFile("w") as token:
        print("a token of this run's own", end="", file=token, flush=True)
        with Job(3, token_file=Path(token.name)) as job:
            job.start_all()
            members = list(job.running.values())
            job.until_steps(members, 50)
            for _ in range(blocks):
                alone.append(step_ms(job, members, steps))
                with Strangers(job, members, idle_max=2000):
                    besieged.append(step_ms(job, members, steps))
            job.stop(members)
    ratios = [slow / fast for slow, fast in zip(besieged, alone, strict=True)]
    return {
        "alone_ms": round(statistics.median(alone), 1),
        "besieged_ms": round(statistics.median(besieged), 1),
        "ratio": round(statistics.median(ratios), 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--blocks", type=int, default=5)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    found = measure(args.blocks, args.steps)
    lines = (f"{name}: {value}" for name, value in found.items())
    print(json.dumps(found) if args.json else "\n".join(lines))


if __name__ == "__main__":
    main()
