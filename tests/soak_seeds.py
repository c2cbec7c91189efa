"""The seeds of `make soak`.

Replica groups of one rank, and a part as many of what is simpler, or costs more: nodes of a rendezvous, groups with
agents, outages of the lighthouse's machine, groups of several ranks.
"""

import sys

from tests.simulator.__main__ import main

RENDEZVOUS_PART = 5
AGENTS_PART = 20
OUTAGES_PART = 20
RANKED_PART = 60


def run(seeds: str, jobs: str) -> int:
    first, last = map(int, seeds.split(":"))
    ranked = ["--groups", "2:5", "--ranks", "2:3", "--steps", "8"]

    def of(part: int) -> list[str]:
        return ["--seeds", f"{first}:{first + (last - first) // part}"]

    kinds = (
        [*of(1), "--groups", "3:9"],
        [*of(RENDEZVOUS_PART), "--rendezvous"],
        [*of(AGENTS_PART), "--agents"],
        [*of(OUTAGES_PART), "--outages"],
        [*of(RANKED_PART), "--outages", "--agents"],
        [*of(AGENTS_PART), "--agents", "--runs-along"],
        [*of(RANKED_PART), *ranked, "--runs-along"],
        [*of(AGENTS_PART), "--gpus", "--runs-along"],
        [*of(RANKED_PART), *ranked, "--gpus"],
        [*of(RANKED_PART), *ranked],
        [*of(RANKED_PART), *ranked, "--agents"],
    )
    return max(main([*kind, "--jobs", jobs]) for kind in kinds)


if __name__ == "__main__":
    raise SystemExit(run(*sys.argv[1:]))
