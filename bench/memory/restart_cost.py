"""What a restart costs for each GiB of a rank's state, beside torchrun with `dcp.load`.

    python bench/memory/restart_cost.py [--gib 1 3] [--kills 3] [--no-huge-pages] [--json] [CASE ...]

    torchrun   one of two workers is killed under torchrun, and they load from the page cache
    worker     one of two workers on one node is killed under `everstep run`
    spare      one of two nodes is killed, and a spare replaces it

`--gib` is the state of both ranks together. Each case also runs with 16 MiB, and those times are
subtracted. The script's own setup is left out. The figures are medians, in seconds for each GiB of
one rank, and in plain copies of the state. Kills wait for the standbys.

"CPU" is the CPU time of all of the job's processes, for each rank, from the kill until two saves are
complete, less that of two ordinary saves. It includes the allocation and the freeing of memory.
"""

import argparse
import ctypes
import json
import os
import signal
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from workers.job import EVERSTEP, Job, Process, Report, descendants, free_port, has_ready_standbys

from everstep.monitor.processes import process

WORKER = Path(__file__).resolve().parents[1] / "workers/restart_cost_worker.py"
CASES = ("torchrun", "worker", "spare")
RANKS = 2
BASELINE_MIB = 8
PR_SET_THP_DISABLE = 41
ROW = "{case:9}{gib:4g} GiB  {phase:20}{s_per_gib:7.3f} s/GiB {range!s:18}{copies:6.1f} copies"
VARIABLES = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


class Cluster:
    """The launchers of one case, with this many MiB on each rank."""

    def __init__(self, job: Job, case: str, mib: int) -> None:
        self._job = job
        self._case = case
        self._mib = mib
        self._port = free_port()
        self._nodes: list[Process] = []
        # The reports of the latest workers, and the CPU time at the latest report of each kind.
        self._reports: list[Report] = []
        self._cpu_s_at: dict[str, float] = {}

    def start(self) -> None:
        for _ in range(RANKS if self._case == "spare" else 1):
            self._add_node()
        self._wait_for_saves()

    def kill(self) -> dict[str, float]:
        """Return the seconds of each phase."""
        if self._case == "spare":
            self._add_node()
        if self._case != "torchrun":
            workers = 1 if self._case == "spare" else RANKS
            self._job.until(
                lambda: all(has_ready_standbys(it.pid, workers) for it in self._nodes),
                "the standbys are ready",
                every_s=0.1,
            )
        (victim,) = [it["pid"] for it in self._of("built") if it["rank"] == 1]
        self._reports = []
        if self._case == "spare":
            (node,) = [it for it in self._nodes if victim in descendants(it.pid)]
            self._nodes.remove(node)
        cpu_before_s = self._cpu_s(with_standbys=True)
        killed_at = time.monotonic()
        if self._case == "spare":
            node.kill()
        else:
            os.kill(victim, signal.SIGKILL)
        self._wait_for_saves()

        imported, built, restored, in_loop = (
            max(it["at"] for it in self._of(event))
            for event in ("imported", "built", "restored", "in_loop")
        )
        saved_s = self._cpu_s_at["saved"]
        ordinary_s = self._cpu_s_at["saved_again"] - saved_s
        script_s = sum(it["cpu_s"] for it in self._of("built"))
        return {
            "exit and launch": imported - killed_at,
            "load": restored - built,
            "loop": in_loop - restored,
            "until the next step": imported - killed_at + in_loop - built,
            "CPU": (saved_s - cpu_before_s - ordinary_s - script_s) / RANKS,
        }

    def _add_node(self) -> None:
        script = [str(WORKER), str(self._mib)]
        shape = ["--standalone", f"--nproc-per-node={RANKS}"]
        if self._case == "spare":
            shape = [f"--nnodes={RANKS}", "--local-addr=127.0.0.1", "--rdzv-backend=c10d"]
            shape += [f"--rdzv-endpoint=127.0.0.1:{self._port}"]
            shape += [f"--rdzv-conf=is_host={int(not self._nodes)}"]
        launcher = [*EVERSTEP, "run"]
        variables = VARIABLES | {"TMPDIR": str(self._job.folder)}
        if self._case == "torchrun":
            launcher = [sys.executable, "-m", "torch.distributed.run"]
            script.append(str(self._job.folder / "checkpoint"))
            # Without this, torchrun's restarted workers may never meet.
            variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        command = [*launcher, "--max-restarts=99", *shape, *script]
        node = self._job.launch(f"node {len(self._nodes)}", command, variables)
        node.on_report = self._note
        self._nodes.append(node)

    def _note(self, report: Report) -> None:
        self._reports.append(report)
        if report["event"].startswith("saved") and len(self._of(report["event"])) == 1:
            self._cpu_s_at[report["event"]] = self._cpu_s(with_standbys=False)

    def _of(self, event: str) -> list[Report]:
        return [it for it in self._reports if it["event"] == event]

    def _wait_for_saves(self) -> None:
        self._job.until(lambda: len(self._of("saved_again")) == RANKS, "the ranks have saved")

    def _cpu_s(self, *, with_standbys: bool) -> float:
        """Return the CPU time of the nodes' processes. The imports of a standby must not count."""
        total_s = 0.0
        for node in self._nodes:
            for pid in {node.pid, *descendants(node.pid)} - set(
                () if with_standbys else node.standbys()
            ):
                found = process(pid)
                total_s += found.cpu_s + found.children_cpu_s
        return total_s


def measure(case: str, mib: int, kills: int) -> list[dict[str, float]]:
    with Job(patience_s=300) as job:
        cluster = Cluster(job, case, mib)
        cluster.start()
        return [cluster.kill() for _ in range(kills)]


def copy_s_per_gib() -> float:
    source = bytearray(b"x") * (1 << 30)
    target = memoryview(bytearray(source))
    times = []
    for _ in range(7):
        began_at = time.monotonic()
        target[:] = source
        times.append(time.monotonic() - began_at)
    return statistics.median(times)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", default=CASES)
    parser.add_argument("--gib", type=float, nargs="+", default=[1, 3])
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--no-huge-pages", action="store_true", help="as before Linux 6.1")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if args.no_huge_pages:
        # All processes of the jobs inherit this.
        ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0)
    copy_s = copy_s_per_gib()
    rows = []
    for case in args.cases:
        small = measure(case, BASELINE_MIB, args.kills)
        base = {name: statistics.median(it[name] for it in small) for name in small[0]}
        for gib in args.gib:
            mib = int(gib * 1024 / RANKS)
            large = measure(case, mib, args.kills)
            for name, base_s in base.items():
                costs = [(it[name] - base_s) * 1024 / (mib - BASELINE_MIB) for it in large]
                median = statistics.median(costs)
                rows.append(
                    {"case": case, "gib": gib, "phase": name, "s_per_gib": round(median, 3)}
                    | {"range": [round(min(costs), 3), round(max(costs), 3)]}
                    | {"copies": round(median / copy_s, 1)}
                )
                if not args.json:
                    print(ROW.format(**rows[-1]), flush=True)
    if args.json:
        print(json.dumps({"copy_s_per_gib": copy_s, "rows": rows}))
    else:
        print(f"a copy takes {copy_s:.3f} s/GiB")


if __name__ == "__main__":
    main()
