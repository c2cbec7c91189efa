"""Runs the two jobs of bench/replica_groups/timeline.py, and tells each when to train."""

import contextlib
import datetime
import json
import secrets
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch.distributed as dist
from replica_groups.steady_state import BATCH_SIZE, GROUPS, WARM_UP_STEPS

from workers.job import Job, Process, Report
from workers.machine_load import cpu_s

SCRIPT = Path(__file__).resolve().with_name("timeline_worker.py")
EVERSTEP = ("everstep", "run", "--replica-groups=auto")
TORCHRUN = ("torch.distributed.run", "--standalone")
PATIENCE_S = 300.0


class Blocks:
    """Orders blocks of steps from timeline_worker.py in a store, and finds their reports."""

    def __init__(self, job: Job, store: dist.TCPStore, launcher: Process) -> None:
        self._job = job
        self._store = store
        self._launcher = launcher
        self._block = -1

    def begin(self, steps: int, *, batch_size: int = BATCH_SIZE, is_traced: bool = False) -> None:
        """Order the next block. With 0 steps the script ends."""
        self._block += 1
        order = {"steps": steps, "batch_size": batch_size, "is_traced": is_traced}
        self._store.set(f"block {self._block}", json.dumps(order))

    def report(self, rank: int) -> Report:
        def find() -> Report | None:
            reports = self._launcher.reports
            return next(
                (it for it in reports if (it["block"], it["rank"]) == (self._block, rank)), None
            )

        return self._job.until(find, f"rank {rank} ends block {self._block}")

    def wait_for_standbys(self) -> None:
        """Wait until each worker has a standby that has imported torch."""
        self._job.until(
            lambda: len(self._launcher.standbys()) >= GROUPS, "the standbys are ready", every_s=0.2
        )

    def launcher_cpu_s(self) -> float:
        return cpu_s(self._launcher.pid)


@contextlib.contextmanager
def running(launcher: Sequence[str], *arguments: str) -> Iterator[Blocks]:
    timeout = datetime.timedelta(seconds=PATIENCE_S)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=timeout)
    command = [sys.executable, "-m", *launcher, f"--nproc-per-node={GROUPS}"]
    command += [str(SCRIPT), str(store.port), *arguments]
    variables = {"OMP_NUM_THREADS": "1", "EVERSTEP_TOKEN": secrets.token_hex(16)}
    with Job(PATIENCE_S) as job:
        process = job.launch("the launcher", command, variables, job.folder)
        blocks = Blocks(job, store, process)
        yield blocks
        blocks.begin(0)
        job.until_done(process)


@contextlib.contextmanager
def both_jobs(size: str, *, has_views: bool) -> Iterator[dict[str, Blocks]]:
    """Start both jobs, and warm them up. `has_views` is their `gradient_as_bucket_view`."""
    options = ["--views"] if has_views else []
    with (
        running(TORCHRUN, size, "plain", *options) as plain,
        running(EVERSTEP, size, "native", *options) as native,
    ):
        for job in (plain, native):
            job.begin(WARM_UP_STEPS)
            job.report(0)
        native.wait_for_standbys()
        yield {"plain": plain, "native": native}
