"""Runs the simulator on seeds that it has not met before, for as long as it is given.

Most schedules have replica groups of one rank. The other kinds are simpler or cost more, and get a
part as many: nodes of a rendezvous, groups with agents, outages of the lighthouse's machine, and
groups of several ranks. A seed that fails belongs in tests/simulator/scenarios/seeds.txt.
"""

import argparse
import os
import secrets
import time

from tests.simulator.__main__ import main

RENDEZVOUS_PART = 5
AGENTS_PART = 20
OUTAGES_PART = 20
RANKED_PART = 60
# One round of all kinds takes a few minutes.
ROUND_SEEDS = 1200
FIRST_SEED_MAX = 10**9


def run_round(first: int, last: int, jobs: str) -> int:
    ranked = ["--groups", "2:5", "--ranks", "2:3", "--steps", "8"]

    def of(part: int) -> list[str]:
        return ["--seeds", f"{first}:{first + (last - first) // part}"]

    kinds = (
        [*of(1), "--groups", "3:9"],
        [*of(RENDEZVOUS_PART), "--rendezvous"],
        [*of(AGENTS_PART), "--agents"],
        [*of(OUTAGES_PART), "--outages"],
        [*of(RANKED_PART), "--outages", "--agents"],
        [*of(AGENTS_PART), "--agents", "--catch-up"],
        [*of(RANKED_PART), *ranked, "--catch-up"],
        [*of(AGENTS_PART), "--gpus", "--catch-up"],
        [*of(RANKED_PART), *ranked, "--gpus"],
        [*of(AGENTS_PART), "--gradients", "--agents", "--catch-up"],
        [*of(RANKED_PART), *ranked, "--gradients", "--gpus"],
        [*of(RANKED_PART), *ranked],
        [*of(RANKED_PART), *ranked, "--agents"],
    )
    return max(main([*kind, "--jobs", jobs]) for kind in kinds)


def run(minutes: float) -> int:
    """Make whole rounds until the time is up, and at least one."""
    deadline = time.monotonic() + 60 * minutes
    first = secrets.randbelow(FIRST_SEED_MAX)
    status = 0
    while True:
        print(f"seeds {first}:{first + ROUND_SEEDS}", flush=True)
        status |= run_round(first, first + ROUND_SEEDS, str(os.cpu_count() or 1))
        first += ROUND_SEEDS
        if time.monotonic() >= deadline:
            return status


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.soak_seeds", description=__doc__)
    parser.add_argument("--minutes", type=float, required=True)
    raise SystemExit(run(parser.parse_args().minutes))
