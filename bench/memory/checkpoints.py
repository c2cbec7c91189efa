"""What in-memory checkpoints cost, beside torchrun with torch.distributed.checkpoint on disk.

    python bench/memory/checkpoints.py [--mib 1024] [--seconds 180] [--device cuda] [--json]

Two ranks save a few times, and then one is killed: with DDP on one node, and with FSDP2 on two
agents of this machine. The run fails unless both ways of resuming end with the same loss.
The kill waits until the standbys are ready.

For the step time, one rank with the default interval runs beside one under torchrun. Each job has
a CPU of its own, and they swap those every second, so that both meet the same noise. The launcher
and the worker's background threads share that CPU with the training, so their work counts too.
"""

import argparse
import collections
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
from workers.job import has_ready_standbys
from workers.machine_load import cpu_s

WORKER = Path(__file__).parents[1] / "workers/memory_worker.py"
EVERSTEP = ("-m", "everstep.cli", "run", "--max-restarts", "1")
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--max-restarts", "1")
TIMEOUT_S = 600.0
# Each of the first saves allocates the memory for a checkpoint. Later saves reuse that memory.
WARM_UP_SAVES = 2


class Job:
    def __init__(self, stack, launcher, task, options, agents=1):
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.folder / "figures").touch()
        environment = os.environ | {"OMP_NUM_THREADS": "1", "TMPDIR": str(self.folder)}
        if task == "disk":
            # Without this, torchrun's restarted workers may never meet.
            environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        command = [sys.executable, *launcher, str(WORKER), task, str(self.folder), *options]
        log = stack.enter_context((self.folder / "log").open("w"))
        self.agents = []
        for _ in range(agents):
            agent = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
            self.agents.append(stack.enter_context(agent))
            stack.callback(agent.terminate)
        self._deadline = time.monotonic() + TIMEOUT_S

    def is_running(self):
        codes = [agent.poll() for agent in self.agents]
        if any(codes) or time.monotonic() > self._deadline:
            lines = (self.folder / "log").read_text().splitlines()
            # The workers' tracebacks come last, since `make gpu` keeps only the end of the output.
            lines.sort(key=lambda line: line.startswith("[rank0]"))
            sys.exit("\n".join([*lines, "the job has failed"]))
        return None in codes

    def figures(self):
        figures = collections.defaultdict(list)
        for line in (self.folder / "figures").read_text().split("\n")[:-1]:
            name, value = json.loads(line)
            figures[name].append(value)
        return figures

    def processes(self):
        """Return the directories in /proc of the first agent and of its descendants."""
        children = collections.defaultdict(list)
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                children[stat.read_text().rpartition(")")[2].split()[1]].append(stat.parent.name)
        family = [str(self.agents[0].pid)]
        for pid in family:
            family += children[pid]
        return [Path("/proc", pid) for pid in family]

    def checkpoint_bytes(self):
        sizes = {}
        for process in self.processes():
            with contextlib.suppress(OSError):
                for link in process.glob("fd/*"):
                    if "everstep-checkpoint" in os.readlink(link):
                        sizes[link.stat().st_ino] = link.stat().st_blocks * 512
        return sum(sizes.values())

    def background_cpu_s(self):
        """Return the CPU time of the launcher, and that of its descendants' background threads."""
        others_ns = 0
        for process in self.processes()[1:]:
            with contextlib.suppress(OSError):
                for thread in process.glob("task/*"):
                    if thread.name != process.name:
                        others_ns += int((thread / "schedstat").read_text().split()[0])
        return cpu_s(self.agents[0].pid), others_ns / 1e9

    def move_to(self, cpu):
        for process in self.processes():
            with contextlib.suppress(OSError):
                for thread in process.glob("task/*"):
                    os.sched_setaffinity(int(thread.name), {cpu})


def run_to_end(launcher, task, options, agents=1):
    standbys = 2 // agents if task == "memory" else 0
    with contextlib.ExitStack() as stack:
        job = Job(stack, launcher, task, options, agents)
        peak = 0
        while job.is_running():
            peak = max(peak, job.checkpoint_bytes())
            if all(has_ready_standbys(agent.pid, standbys) for agent in job.agents):
                (job.folder / "may_kill").touch()
            time.sleep(0.5)
        return job.figures(), peak


def saves_and_kill(options, nodes):
    launcher = [*EVERSTEP, "--nproc-per-node", str(2 // nodes)]
    if nodes > 1:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            endpoint = f"127.0.0.1:{probe.getsockname()[1]}"
        launcher += ["--nnodes", "2", "--rdzv-backend", "c10d", "--rdzv-endpoint", endpoint]
    memory, peak = run_to_end(launcher, "memory", options, nodes)
    disk, _ = run_to_end([*TORCHRUN, "--nproc-per-node", "2"], "disk", options)
    if memory["loss"] != disk["loss"]:
        sys.exit(f"the losses after the kill are {memory['loss']}, and not {disk['loss']}")
    median = statistics.median
    figures = {
        "plain copy, s": median(memory["plain_copy_s"]),
        "pause / plain copy": median(memory["pause_s"]) / median(memory["plain_copy_s"]),
        "async_save's pause / plain copy": median(disk["pause_s"]) / median(memory["plain_copy_s"]),
        "until complete, s": median(memory["complete_s"]),
        "async_save until complete, s": median(disk["complete_s"]),
        "host memory of a node, MiB": peak / (1 << 20),
        "kill to next step, s": memory["after_kill_s"][0],
        "torchrun's kill to next step, s": disk["after_kill_s"][0],
    }
    return {name: round(value, 3) for name, value in figures.items()}


def take_turns(jobs, seconds):
    cpus = sorted(os.sched_getaffinity(0))[:2]
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at:
        cpus.reverse()
        for job, cpu in zip(jobs, cpus, strict=True):
            job.move_to(cpu)
        time.sleep(1)


def count_saves(figures):
    return len(set(figures["saved"]) - {0})


def step_time(options, seconds):
    with contextlib.ExitStack() as stack:
        jobs = [Job(stack, launcher, "steps", options) for launcher in (EVERSTEP, TORCHRUN)]
        while not all(job.is_running() and job.figures() for job in jobs):
            time.sleep(1)
        while jobs[0].is_running() and count_saves(jobs[0].figures()) < WARM_UP_SAVES:
            take_turns(jobs, 2)
        began_at = time.monotonic()
        cpu_before = [job.background_cpu_s() for job in jobs]
        take_turns(jobs, seconds)
        cpu_after = [job.background_cpu_s() for job in jobs]
        seconds = time.monotonic() - began_at
        figures = [job.figures() for job in jobs]
    # For each step, this is the time between the previous iteration's end and this one's start.
    ours, theirs = (
        [between_s for at, between_s in it["step"] if 0 <= at - began_at < seconds]
        for it in figures
    )
    usual_s = statistics.median(ours) * len(ours)
    lost_s = {"pauses for saves": sum(ours) - usual_s, "the loop's other work": usual_s}
    for owner, before, after in zip(("", "torchrun: "), cpu_before, cpu_after, strict=True):
        lost_s[f"{owner}the launcher"] = after[0] - before[0]
        lost_s[f"{owner}the worker's background threads"] = after[1] - before[1]
    return {
        "torchrun's step, ms": round(1e3 * seconds / len(theirs), 2),
        "step / torchrun's": round(len(theirs) / len(ours), 4),
        "saves": count_saves(figures[0]) - WARM_UP_SAVES,
        "% of the time": {name: round(100 * it / seconds, 2) for name, it in lost_s.items()},
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--mib", type=int, default=1024, help="the size of the state")
    parser.add_argument("--seconds", type=float, default=180, help="for the step time; 0 skips it")
    parser.add_argument("--json", action="store_true")
    devices.add_option(parser)
    args = parser.parse_args()
    options = ["--mib", str(args.mib), "--device", args.device]
    results = {
        "DDP, one node": saves_and_kill(options, nodes=1),
        "FSDP2, two nodes": saves_and_kill([*options, "--fsdp"], nodes=2),
    }
    if args.seconds:
        results["default interval"] = step_time(options, args.seconds)
    print(json.dumps(results, indent=None if args.json else 2))


if __name__ == "__main__":
    main()
