"""What a script's own size costs: its layers, its variables, its data split and its log file.

    python bench/memory/script_sizes.py [--only NAME ...] [--small] [--json]

Each script runs with a small and a large input, and is killed once. It does so with in-memory
checkpoints, as one replica group with an `es.Checkpointer`, and under torchrun with its own
`torch.save`. The figures are milliseconds of the worker's CPU time, for all of its threads. "resume"
lasts from the end of the setup to the first step. "start" is the same for the first attempt, with all
that its first eight steps take beyond the usual. "save" is what a later save adds to the steps.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

WORKER = Path(__file__).resolve().parents[1] / "workers/script_sizes_worker.py"
EVERY_STEPS = 6
LAUNCHERS = {
    "torch_save": ("torch.distributed.run",),
    "memory": ("everstep.cli", "run"),
    "groups": ("everstep.cli", "run", "--replica-groups=1"),
}
# These are the worker's classes, each with what it counts and with its two sizes.
SCRIPTS = {
    "Layers": ("layers", 100, 2_000),
    "OwnUpdate": ("layers, updated without an optimizer", 100, 2_000),
    "Counts": ("entries in a dict", 10_000, 1_000_000),
    "Seen": ("members of a set", 10_000, 1_000_000),
    "History": ("floats in a list", 10_000, 1_000_000),
    "Split": ("samples in an unseeded split", 100_000, 10_000_000),
    "Wrapped": ("samples behind a logger's generator", 100_000, 10_000_000),
    "Log": ("rows in a file that the setup overwrites", 10_000, 1_000_000),
}
ALSO_IN_GROUPS = ("Layers", "Counts", "Seen", "History")


def events_of(way, name, size):
    command = [sys.executable, "-m", *LAUNCHERS[way], "--standalone", "--local-addr=127.0.0.1"]
    command += ["--max-restarts=1", WORKER, way, name, str(size)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"{done.stderr}\n{name} has failed with {way}")
        lines = map(str.split, Path(folder, "events").read_text().splitlines())
        return [(event, 1000 * float(seconds)) for event, seconds in lines]


def figures_of(events):
    restart = max(at for at, (event, _) in enumerate(events) if event == "setup")
    start, *steps = (b - a for (_, a), (_, b) in itertools.pairwise(events[:restart]))
    # These are the steps around the second and the third save. The first one allocates memory.
    later = steps[EVERY_STEPS + 2 :]
    usual = statistics.quantiles(later)[0]
    return {
        "start": start + sum(steps[: EVERY_STEPS + 2]) - (EVERY_STEPS + 2) * usual,
        "step": usual,
        "save": (sum(later) - len(later) * usual) / 2,
        "resume": events[restart + 1][1] - events[restart][1],
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--small", action="store_true", help="leave the large inputs out")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    results = {}
    for name in args.only:
        what, *sizes = SCRIPTS[name]
        ways = [it for it in LAUNCHERS if it != "groups" or name in ALSO_IN_GROUPS]
        for size, way in itertools.product(sizes[:1] if args.small else sizes, ways):
            figures = results[f"{name} {size} {way}"] = figures_of(events_of(way, name, size))
            cells = "".join(f"{key:>8}{value:9.1f}" for key, value in figures.items())
            print(f"{f'{size:,} {what}':<52}{way:<11}{cells}", flush=True)
    if args.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
