"""A converted script under the README's commands, beside the plain script under torchrun.

    python bench/replica_groups/converted.py [--size 27] [--ranks 1 2] [--views on off] [--blocks 40] [--kills 10]
    [--json]

Both jobs are alive at once, and take turns in short blocks of steps, as in steady_state.py. With
one rank in each of the two groups, this is the README's command for one node. With more it is the
command for several nodes, run twice on this machine. Both jobs have the same
`gradient_as_bucket_view`, which is on and then off.

Both jobs start anew after every few blocks. How much memory malloc returns to the kernel in each
step differs from process to process, and the page faults that follow can outweigh Everstep's cost.
Timing begins when the launcher's standbys have imported torch, which they do once after a start.

Then one of three groups with a small model is killed at random moments. The time runs until the
slower survivor has completed a step without it. The exit code is 1 if a step was lost.
"""

import argparse
import contextlib
import datetime
import json
import os
import random
import secrets
import signal
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch.distributed as dist
from steady_state import BATCH_SIZE, BLOCK_S, GROUPS, SIZES, WARM_UP_STEPS, Block, figures
from workers.figures import cell, mean_and_margin, spread
from workers.job import Job, Process, Report, free_port
from workers.machine_load import cpu_s

SCRIPT = Path(__file__).resolve().parents[1] / "workers" / "converted_worker.py"
EVERSTEP = ("everstep", "run", "--job-ranks")
TORCHRUN = ("torch.distributed.run", "--standalone")
VIEWS = ("on", "off")
PATIENCE_S = 300.0
BLOCKS_PER_START = 10
# A converted script's heap grows during its first steps, so those have more page faults.
UNTIMED_STEPS = 16
GROUPS_WITH_KILLS = 3
STEPS_AROUND_A_KILL = 60

Commands = Sequence[Sequence[str]]


class Epochs:
    """Orders the epochs of workers/converted_worker.py in a store, and finds their reports."""

    def __init__(self, job: Job, store: dist.TCPStore, launchers: list[Process]) -> None:
        self._job = job
        self._store = store
        self._launchers = launchers
        self._epoch = -1

    def begin(self, steps: int, *, batch_size: int = BATCH_SIZE, is_traced: bool = False) -> None:
        """With 0 steps the script ends."""
        self._epoch += 1
        order = {"steps": steps, "batch_size": batch_size, "is_traced": is_traced}
        self._store.set(f"epoch {self._epoch}", json.dumps(order))

    def report(self, rank: int) -> Report:
        def find() -> Report | None:
            reports = (it for launcher in self._launchers for it in launcher.reports)
            return next(
                (it for it in reports if (it["epoch"], it["rank"]) == (self._epoch, rank)), None
            )

        return self._job.until(find, f"rank {rank} ends epoch {self._epoch}")

    def train(self, steps: int) -> Report:
        self.begin(steps)
        return self.report(0)

    def time_block(self, steps: int, world_size: int) -> Block:
        """Train an epoch, and return what a step has taken, as the mean over all ranks."""
        self.begin(steps)
        reports = [self.report(rank) for rank in range(world_size)]
        return Block(
            seconds=statistics.mean(it["seconds"] for it in reports),
            processor_s=statistics.mean(it["processor_s"] for it in reports),
        )

    def train_until_whole(self, groups: int) -> None:
        """Train until all groups have taken part in a whole epoch."""
        self._job.until(
            lambda: min(self.train(WARM_UP_STEPS)["groups"]) >= groups,
            "all groups train",
            every_s=0,
        )

    def wait_for_standbys(self, workers: int) -> None:
        """Wait until each worker has a standby that has imported torch."""
        self._job.until(
            lambda: sum(len(it.standbys()) for it in self._launchers) >= workers,
            "the standbys are ready",
            every_s=0.2,
        )

    def launchers_cpu_s(self) -> float:
        return sum(cpu_s(launcher.pid) for launcher in self._launchers)

    def pid(self, rank: int) -> int:
        return int(self._store.get(f"pid {rank}"))


@contextlib.contextmanager
def running(commands: Commands, *arguments: str) -> Iterator[Epochs]:
    timeout = datetime.timedelta(seconds=PATIENCE_S)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timeout)
    script = (str(SCRIPT), str(store.port), *arguments)
    variables = {"OMP_NUM_THREADS": "1", "EVERSTEP_TOKEN": secrets.token_hex(16)}
    with Job(PATIENCE_S) as job:
        launchers = []
        for node, command in enumerate(commands):
            folder = job.folder / f"node-{node}"
            folder.mkdir()
            launchers.append(
                job.launch(
                    f"node {node}", [sys.executable, "-m", *command, *script], variables, folder
                )
            )
        epochs = Epochs(job, store, launchers)
        yield epochs
        epochs.begin(0)
        job.until_done(*launchers)


@contextlib.contextmanager
def both_jobs(size: str, ranks: int, views: str, *options: str) -> Iterator[dict[str, Epochs]]:
    if views == "on":
        options = (*options, "--views")
    launchers: Commands = [(*EVERSTEP, f"--nproc-per-node={GROUPS}")]
    if ranks > 1:
        rendezvous = ("--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}")
        nodes = (f"--nnodes={GROUPS}", f"--nproc-per-node={ranks}")
        launchers = [(*EVERSTEP, *nodes, *rendezvous)] * GROUPS
    torchrun = (*TORCHRUN, f"--nproc-per-node={GROUPS * ranks}")
    with (
        running([torchrun], size, "plain", *options) as plain,
        running(launchers, size, "converted", *options) as converted,
    ):
        plain.train(WARM_UP_STEPS)
        converted.train_until_whole(GROUPS)
        converted.wait_for_standbys(GROUPS * ranks)
        yield {"plain": plain, "converted": converted}


def time_one_start(size: str, ranks: int, views: str, count: int) -> dict[str, list[Block]]:
    blocks: dict[str, list[Block]] = {"plain": [], "converted": []}
    with both_jobs(size, ranks, views) as jobs:
        for job in jobs.values():
            job.train(UNTIMED_STEPS)
        steps = max(2, round(BLOCK_S / jobs["plain"].train(1)["seconds"]))
        for number in range(count):
            for form in sorted(jobs, reverse=number % 2 == 1):
                blocks[form].append(jobs[form].time_block(steps, GROUPS * ranks))
    return blocks


def processor_ratio(converted: list[Block], plain: list[Block]) -> float:
    ratio = sum(it.processor_s for it in converted) / sum(it.processor_s for it in plain)
    return round(ratio, 3)


def extra_percent(converted: list[Block], plain: list[Block]) -> list[float]:
    """Return the mean elapsed time over DDP's, as timeline.py does, and two standard errors."""
    plain_s = statistics.mean(it.seconds for it in plain)
    pairs = zip(converted, plain, strict=True)
    return mean_and_margin([100 * (ours.seconds - its.seconds) / plain_s for ours, its in pairs])


def measure_steps(size: str, ranks: int, views: str, count: int) -> dict[str, Any]:
    starts = [
        time_one_start(size, ranks, views, min(BLOCKS_PER_START, count - done))
        for done in range(0, count, BLOCKS_PER_START)
    ]
    plain = [block for start in starts for block in start["plain"]]
    converted = [block for start in starts for block in start["converted"]]
    return {
        "plain": figures(plain, plain),
        "converted": figures(converted, plain),
        "elapsed_percent": extra_percent(converted, plain),
        "processor_ratio": processor_ratio(converted, plain),
        "ratios_of_starts": [processor_ratio(it["converted"], it["plain"]) for it in starts],
    }


def measure_memory(size: str, ranks: int, views: str) -> float:
    """Return by how many sizes of the model rank 0's peak exceeds that under DDP."""
    with both_jobs(size, ranks, views, "--memory") as jobs:
        plain, converted = jobs["plain"].report(0), jobs["converted"].report(0)
    return round((converted["peak_bytes"] - plain["peak_bytes"]) / plain["model_bytes"], 2)


def measure_kills(kills: int) -> dict[str, Any]:
    groups = GROUPS_WITH_KILLS
    *survivors, victim = range(groups)
    rng = random.Random(0)
    times_ms, steps_ms, lost = [], [], 0
    with running([(*EVERSTEP, f"--nproc-per-node={groups}")], "0.1", "converted") as epochs:
        for _ in range(kills):
            epochs.train_until_whole(groups)
            step_s = epochs.train(STEPS_AROUND_A_KILL)["seconds"]
            steps_ms.append(1e3 * step_s)
            pid = epochs.pid(victim)
            epochs.begin(STEPS_AROUND_A_KILL)
            time.sleep(rng.uniform(3, 6) * step_s)
            killed_at = time.monotonic()
            os.kill(pid, signal.SIGKILL)
            reports = [epochs.report(rank) for rank in survivors]
            ended_at = max(it["ends"][it["groups"].index(groups - 1)] for it in reports)
            times_ms.append(1e3 * (ended_at - killed_at))
            lost += max(it["groups"].count(0) for it in reports)
        epochs.train_until_whole(groups)
    return {"without_it_ms": spread(times_ms), "usual_step_ms": spread(steps_ms), "lost": lost}


def show(rows: list[dict[str, Any]], kills: dict[str, Any]) -> None:
    for row in rows:
        mean, margin = row["elapsed_percent"]
        ratios = row["ratios_of_starts"]
        print(
            f"groups of {row['ranks']}, views {row['views']}: "
            f"time over DDP {mean:+.1f} ± {margin:.1f} %; "
            f"processor time {row['processor_ratio']:.3f} ({min(ratios):.3f} to {max(ratios):.3f}) "
            f"of DDP's {row['plain']['processor_ms']:.0f} ms; "
            f"a rank's memory {row['memory']:+.2f} models"
        )
    print(
        f"from a kill to a step without that group: {cell(kills['without_it_ms'])} ms; "
        f"a usual step: {cell(kills['usual_step_ms'])} ms; steps lost: {kills['lost']}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--size", choices=SIZES, default="27", help="millions of parameters")
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 2], help="of each group")
    parser.add_argument("--views", choices=VIEWS, nargs="+", default=VIEWS)
    parser.add_argument("--blocks", type=int, default=40)
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.blocks < 2 or min(options.kills, *options.ranks) < 1:
        parser.error("--blocks must be at least 2, and --kills and --ranks at least 1")

    rows = [
        {
            "ranks": ranks,
            "views": views,
            **measure_steps(options.size, ranks, views, options.blocks),
            "memory": measure_memory(options.size, ranks, views),
        }
        for views in options.views
        for ranks in options.ranks
    ]
    kills = measure_kills(options.kills)
    if options.json:
        print(json.dumps({"benchmark": "converted", "rows": rows, "kills": kills}))
    else:
        show(rows, kills)
    sys.exit(kills["lost"] > 0)


if __name__ == "__main__":
    main()
