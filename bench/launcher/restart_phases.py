"""Where the time goes between a failure and the next step: `everstep run` beside torchrun, in one run.

    python bench/launcher/restart_phases.py [--kills 5] [--compile] [--own-caches] [--loader-workers 0 4] [CASE ...]

It needs transformers and datasets. workers/llama_worker.py trains a Llama of 42 M parameters under FSDP2, on two nodes
of one rank. It calls restore(), and otherwise loads its own checkpoint. The nodes are processes on loopback. The cases:

    torchrun   a worker is killed under torchrun
    worker     a worker is killed under `everstep run`, with default options
    spare      a node is killed under `everstep run`, and a spare replaces it

The phase "load" includes the first batch. A phase ends when the slower rank has ended it. The table has medians in
seconds. Kills wait for the standbys.
With --compile the nodes share torch's cache, as in the Slurm and Kubernetes examples, unless --own-caches is given.
"""

import argparse
import contextlib
import itertools
import os
import signal
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from workers.job import EVERSTEP, Job, Process, free_port

WORKER = Path(__file__).resolve().parents[1] / "workers/llama_worker.py"
CASES = ("torchrun", "worker", "spare")
PHASES = ("launch", "imports", "group", "model", "load", "step")
# The loop is to begin within this share of torchrun's time.
TARGET = 0.25
# Everstep saves within so many steps, and its attempt is then too old to be followed by a pause.
STEPS_BEFORE_KILL = {"torchrun": 2, "worker": 7, "spare": 7}


class Cluster:
    """The launchers of one case. The first two train, and a third is the spare."""

    def __init__(self, job: Job, case: str, workers: int, args: argparse.Namespace) -> None:
        self._job = job
        self._case = case
        self._workers = workers
        self._args = args
        self._port = free_port()
        self._numbers = itertools.count()
        self._nodes: list[Process] = []

    def start(self) -> None:
        self._add_node()
        self._add_node()
        self._wait_for_steps(1)

    def kill(self) -> list[float]:
        """Return the seconds from the kill to the end of each phase."""
        if self._case == "spare":
            self._add_node()
        self._wait_for_steps(STEPS_BEFORE_KILL[self._case])
        if self._case != "torchrun":
            self._job.until(lambda: all(map(_has_final_standby, self._nodes)), "standbys are ready")
        self._job.pause(1.0)

        old_pids = [node.reports[-1]["pid"] for node in self._nodes[:2]]
        killed_at = time.monotonic()
        if self._case == "spare":
            self._nodes.pop(1).kill()
        else:
            os.kill(old_pids[1], signal.SIGKILL)

        def have_restarted() -> bool:
            for node in self._nodes:
                node.reports[:] = [it for it in node.reports if it["pid"] not in old_pids]
            return all(node.reports for node in self._nodes)

        self._job.until(have_restarted, "the workers restart")
        self._wait_for_steps(1)
        return [max(_times(it, phase)[0] for it in self._nodes) - killed_at for phase in PHASES]

    def _add_node(self) -> None:
        number = next(self._numbers)
        is_torchrun = self._case == "torchrun"
        command = (
            [sys.executable, "-m", "torch.distributed.run"] if is_torchrun else [*EVERSTEP, "run"]
        )
        command += [
            "--nnodes=2",
            "--max-restarts=100",
            "--local-addr=127.0.0.1",
            "--rdzv-id=phases",
        ]
        command += ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{self._port}"]
        command += [f"--rdzv-conf=is_host={int(number == 0)}", str(WORKER), str(self._workers)]
        command += ["--compile"] if self._args.compile else []
        cache = self._job.folder / f"cache-{number if self._args.own_caches else 0}"
        variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}
        variables["TORCHINDUCTOR_CACHE_DIR"] = str(cache)
        if is_torchrun:
            # Its restarted workers would find the previous attempt's addresses in the store.
            variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        self._nodes.append(self._job.launch(f"node {number}", command, variables, self._job.folder))

    def _wait_for_steps(self, count: int) -> None:
        training = self._nodes[:2]
        self._job.until(
            lambda: all(len(_times(it, "step")) >= count for it in training), "it trains"
        )


def _has_final_standby(node: Process) -> bool:
    """After slow imports a node first has a standby with torch alone, and then replaces it."""
    with contextlib.suppress(OSError):
        return any("tokenizers" in Path(f"/proc/{pid}/maps").read_text() for pid in node.standbys())
    return False


def _times(node: Process, phase: str) -> list[float]:
    return [report["at"] for report in node.reports if report["event"] == phase]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", default=CASES)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--own-caches", action="store_true")
    parser.add_argument("--loader-workers", type=int, nargs="+", default=[0, 4])
    args = parser.parse_args()
    if not set(args.cases) <= set(CASES):
        parser.error(f"the cases are {', '.join(CASES)}")

    for workers in args.loader_workers:
        print(f"With {workers} loader workers:")
        print_table(workers, args)


def print_table(workers: int, args: argparse.Namespace) -> None:
    print(f"{'':9}", *(f"{phase:>7}" for phase in PHASES), " until the loop begins")
    medians = {}
    for case in args.cases:
        with Job(patience_s=300.0) as job:
            cluster = Cluster(job, case, workers, args)
            cluster.start()
            kills = [cluster.kill() for _ in range(args.kills)]
        spans = [[end - begin for begin, end in itertools.pairwise([0.0, *it])] for it in kills]
        columns = [f"{statistics.median(column):7.2f}" for column in zip(*spans, strict=True)]
        to_loop = [ends[PHASES.index("load")] for ends in kills]
        medians[case] = statistics.median(to_loop)
        total = f" {medians[case]:.2f} ({min(to_loop):.2f} to {max(to_loop):.2f})"
        print(f"{case:9}", *columns, total, flush=True)
    if torchrun := medians.pop("torchrun", None):
        for case, seconds in medians.items():
            print(f"{case}: {seconds / torchrun:.2f} of torchrun's time (target: {TARGET})")


if __name__ == "__main__":
    main()
