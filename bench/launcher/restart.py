"""How soon killed workers run again: `everstep run` beside torchrun (and ft_launcher where installed), in one run.

    python bench/launcher/restart.py [--times 5] [--rival-times 3] [--without-torchrun] [--json]
    python bench/launcher/restart.py --example fsdp|zero3
    python bench/launcher/restart.py --spare

Two workers on one node; one is killed by SIGKILL, both start again. From the kill until the first line of the restarted
script, and until the first working allreduce (Gloo) of the restarted workers, of the later of the two; from a new start
of the launcher each time, since both pace restarts that follow one another. Milliseconds, min / median / max.
Death: a worker of one of three replica groups that holds 4 GB is killed; until a subscriber on this host has the
notice. Memory: the agent's own and its standbys' with 8 workers, proportional set size, MB. Kills wait for standbys.
Each launcher has a second row, in which the script first gets a batch from each of four loader workers.
--example measures only the restart, of a script in examples/restart, until it has resumed and made its first step.
--spare runs the FSDP2 example on two nodes beside a spare, and kills the second node's launcher and worker. It measures
until both ranks have resumed and made a step. The nodes are processes on loopback, whose connections close at once.
"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import platform
import shutil
import signal
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from workers.figures import spread
from workers.job import EVERSTEP, Job, JobFailed, Process, Report, descendants, free_port

QUIET = {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR", "GLOO_SOCKET_IFNAME": "lo"}

LOADER_WORKERS = (0, 4)
# The next three scripts run under this main guard.
HEAD = """
import os, time
first_at = time.monotonic()
import torch
if __name__ == "__main__":
    if workers := {workers}:
        batches = iter(torch.utils.data.DataLoader(range(10**6), num_workers=workers))
        for _ in range(workers):
            next(batches)
"""
SCRIPT = """
import signal
import torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(torch.ones(1))
reduced_at = time.monotonic()
import json
said = {"pid": os.getpid(), "first_at": first_at, "reduced_at": reduced_at}
os.write(1, json.dumps(said).encode() + b"\\n")
signal.pause()
"""
# This runs an example, and reports where SCRIPT does: in step 25, and in the first one after a restart.
EXAMPLE = """
import json, runpy, signal, sys
from torch.optim.optimizer import register_optimizer_step_post_hook
steps = iter(range(25 if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else 1, 0, -1))
def after_step(*_):
    if next(steps) == 1:
        said = {"pid": os.getpid(), "first_at": first_at, "reduced_at": time.monotonic()}
        os.write(1, json.dumps(said).encode() + b"\\n")
        signal.pause()
register_optimizer_step_post_hook(after_step)
if "zero3" in os.environ["EXAMPLE"]:
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # minutes to compile, for inference
os.chdir(os.path.dirname(sys.argv[0]))
runpy.run_path(os.environ["EXAMPLE"], run_name="__main__")
"""
# This one reports its first step, and trains on. torch's checkpoint functions step without a learning rate.
ON_SPARE = """
import json, runpy, sys
from torch.optim.optimizer import register_optimizer_step_post_hook
said = {}
def after_step(optimizer, *_):
    if optimizer.param_groups[0]["lr"] and not said:
        said.update(pid=os.getpid(), first_at=first_at, reduced_at=time.monotonic())
        os.write(1, json.dumps(said).encode() + b"\\n")
    time.sleep(0.1)
register_optimizer_step_post_hook(after_step)
os.chdir(os.path.dirname(sys.argv[0]))
sys.argv += ["--steps", "1000000"]
runpy.run_path(os.environ["EXAMPLE"], run_name="__main__")
"""
# In this time a spare has started, the standbys have loaded, and the job has saved.
SETTLE_S = 30.0
HOLDER = """
import json, os, time
import torch
import everstep as es
model = torch.nn.Linear(8, 1)
held = torch.ones(int(float(os.environ["HELD_GB"]) * 2**28)) if os.environ["REPLICA_GROUP_ID"] == "1" else None
manager = es.Manager()
manager.start()
ddp = es.DistributedDataParallel(manager, model)
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), 0.01))
for step in range(1_000_000):
    optimizer.zero_grad()
    ddp(torch.ones(4, 8)).sum().backward()
    optimizer.step()
    if step == 20:
        said = {"group": os.environ["REPLICA_GROUP_ID"], "pid": os.getpid()}
        os.write(1, json.dumps(said).encode() + b"\\n")
    time.sleep(0.01)
"""


def launch(job: Job, command: list[str], script: str, **variables: str) -> Process:
    """Start a launcher on a script that is given as text."""
    path = job.folder / "script.py"
    path.write_text(script)
    return job.launch("the launcher", [*command, path], QUIET | variables)


def with_loader(script: str, workers: int) -> str:
    return HEAD.format(workers=workers) + textwrap.indent(script, "    ")


def next_reports(job: Job, launcher: Process, count: int) -> list[Report]:
    return [job.next_report(launcher) for _ in range(count)]


def until_standbys(job: Job, launcher: Process, count: int) -> None:
    job.until(lambda: len(launcher.standbys()) >= count, f"{count} standbys wait", every_s=0.1)


def launchers() -> dict[str, list[str]]:
    options = ["--standalone", "--nproc-per-node", "2", "--max-restarts", "3"]
    found = {
        "everstep run": [*EVERSTEP, "run", *options],
        "torchrun": [sys.executable, "-m", "torch.distributed.run", *options],
    }
    ft_launcher = shutil.which("ft_launcher", path=str(Path(sys.executable).parent))
    if ft_launcher is not None:
        found["ft_launcher"] = [ft_launcher, *options]
    return found


def restart(command: list[str], workers: int, example: str | None) -> tuple[float, float]:
    """Milliseconds from the kill to the restarted script's first line, and to its first allreduce."""
    with Job() as job:
        path = Path(__file__).resolve().parents[2] / f"examples/restart/{example}.py"
        variables = {"EXAMPLE": str(path)}
        if example and "everstep.cli" not in command:
            # With the store that torchrun keeps by default, its restarted workers may never meet.
            variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        script = with_loader(EXAMPLE if example else SCRIPT, workers)
        launcher = launch(job, command, script, **variables)
        victim = next_reports(job, launcher, 2)[-1]
        if "everstep.cli" in command:
            until_standbys(job, launcher, 2)
        killed_at = time.monotonic()
        os.kill(victim["pid"], signal.SIGKILL)
        again = next_reports(job, launcher, 2)
    return _milliseconds_since(killed_at, again)


def restart_on_spare(command: list[str], workers: int) -> tuple[float, float]:
    """Milliseconds from the kill of a node to the restarted script's first line, and to its step."""
    rendezvous = ["--rdzv-backend", "c10d", "--rdzv-endpoint", f"127.0.0.1:{free_port()}"]
    command = [*command[: command.index("--standalone")], "--nnodes", "2", *rendezvous]
    command += ["--max-restarts", "3", "--local-addr", "127.0.0.1"]
    variables = {"EXAMPLE": str(Path(__file__).resolve().parents[2] / "examples/restart/fsdp.py")}
    if "everstep.cli" not in command:
        variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    script = with_loader(ON_SPARE, workers)
    with Job(patience_s=300.0) as job:
        first = launch(job, command, script, **variables)
        # The first node must be the one that hosts the rendezvous.
        job.pause(SETTLE_S / 3)
        lost = launch(job, command, script, **variables)
        job.next_report(first)
        worker = job.next_report(lost)
        spare = launch(job, command, script, **variables)
        job.pause(SETTLE_S)
        lost.may_end = True
        killed_at = time.monotonic()
        for pid in (worker["pid"], lost.pid):
            os.kill(pid, signal.SIGKILL)
        again = [job.next_report(first), job.next_report(spare)]
    return _milliseconds_since(killed_at, again)


def _milliseconds_since(killed_at: float, reports: list[Report]) -> tuple[float, float]:
    first_at = max(report["first_at"] for report in reports)
    reduced_at = max(report["reduced_at"] for report in reports)
    return 1e3 * (first_at - killed_at), 1e3 * (reduced_at - killed_at)


def _repeat(
    command: list[str], times: int, measure: Callable[[list[str]], tuple[float, float]]
) -> tuple[list[tuple[float, float]], int]:
    """What the runs took, and how many did not come back at all."""
    pairs: list[tuple[float, float]] = []
    failed = 0
    while len(pairs) + failed < times:
        with contextlib.suppress(JobFailed):
            pairs.append(measure(command))
            continue
        failed += 1
    if not pairs:
        raise SystemExit(f"no run of {times} came back: {command}")
    return pairs, failed


def notice(held_gb: float) -> float:
    """Milliseconds from the kill of a worker that holds so much until a subscriber has the notice."""
    import everstep as es

    with Job() as job:
        address, _ = job.start_lighthouse_process()
        command = [*EVERSTEP, "run", "--nproc-per-node", "1", "--lighthouse", address]
        command += ["--replica-groups", "3", "--replica-group-id", "g", "--max-restarts", "3"]
        launcher = launch(job, command, HOLDER, HELD_GB=str(held_gb))
        victim = next(it for it in next_reports(job, launcher, 3) if it["group"].endswith("1"))
        with es.subscribe_failures(lighthouse=address) as failures:
            # the same clock as the lighthouse's
            killed_at, killed_at_wall = time.monotonic(), time.time()
            os.kill(victim["pid"], signal.SIGKILL)
            # The group may have failed before, as it started.
            next(
                event
                for event in failures
                if event.replica_id == victim["group"] and event.at >= killed_at_wall
            )
            return 1e3 * (time.monotonic() - killed_at)


def memory(workers: int) -> dict[str, float]:
    """MB of the agent and of its standbys beside 8 workers."""
    command = [*launchers()["everstep run"]]
    command[command.index("2")] = "8"
    with Job() as job:
        launcher = launch(job, command, with_loader(SCRIPT, workers))
        next_reports(job, launcher, 8)
        agent = _pss_mb(launcher.pid)
        until_standbys(job, launcher, 8)
        pids = [pid for it in launcher.standbys() for pid in {it, *descendants(it)}]
        return {"agent": agent, "standbys": sum(map(_pss_mb, pids))}


def _pss_mb(pid: int) -> float:
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return next(
        int(line.split()[1]) / 1024 for line in rollup.splitlines() if line.startswith("Pss:")
    )


def _shown(three: list[float]) -> str:
    return " / ".join(f"{value:.0f}" if value >= 10 else f"{value:.1f}" for value in three)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--times", type=int, default=5)
    parser.add_argument("--rival-times", type=int, default=3)
    parser.add_argument("--held-gb", type=float, default=4.0)
    parser.add_argument("--without-torchrun", action="store_true", help="measure everstep alone")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--example", choices=["fsdp", "zero3"])
    only.add_argument("--spare", action="store_true", help="measure a restart onto a spare node")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    # nothing of either launcher stays
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    result: dict[str, object] = {"cores": os.cpu_count(), "machine": platform.machine()}
    if not args.json:
        print(f"{platform.machine()}, {os.cpu_count()} cores; ms, min / median / max")
    goal = "step" if args.example or args.spare else "allreduce"
    measure = restart_on_spare if args.spare else functools.partial(restart, example=args.example)
    for (name, command), workers in itertools.product(launchers().items(), LOADER_WORKERS):
        times = (
            args.times
            if name == "everstep run"
            else 0
            if args.without_torchrun
            else args.rival_times
        )
        if not times:
            continue
        pairs, failed = _repeat(command, times, functools.partial(measure, workers=workers))
        row = f"{name}, {workers} loader workers" if workers else name
        first, reduced = (spread([pair[i] for pair in pairs]) for i in (0, 1))
        result[row] = {"first_line_ms": first, f"{goal}_ms": reduced, "failed": failed}
        if not args.json:
            print(
                f"{row:31} kill to first line {_shown(first)}   to first {goal} {_shown(reduced)}"
                + (f"   ({failed} of {times} runs failed)" if failed else "")
            )
    if args.example or args.spare:
        if args.json:
            print(json.dumps(result))
        return
    noticed = spread([notice(args.held_gb) for _ in range(args.times)])
    mb = {name: round(value, 1) for name, value in memory(0).items()}
    mb["standbys_with_fork_servers"] = round(memory(1)["standbys"], 1)
    result |= {"held_gb": args.held_gb, "notice_ms": noticed, "memory_mb": mb}
    if args.json:
        print(json.dumps(result))
        return
    print(
        f"death of a worker that holds {args.held_gb:g} GB to a subscriber's notice {_shown(noticed)}"
    )
    print(f"with 8 workers: agent {mb['agent']:.0f} MB, standbys {mb['standbys']:.0f} MB")
    print(f"standbys with fork servers {mb['standbys_with_fork_servers']:.0f} MB")


if __name__ == "__main__":
    main()
