"""Tokens a second on all GPUs of this machine, without a failure and through `kill -9` of a worker.

    python bench/throughput.py [--device cuda] [--size full|small] [--seconds 20] [--kills N]
                               [--model gpt|batchnorm|sync-batchnorm] [--no-kill]

It trains one model twice, with a process for each GPU: with torch's DDP under torchrun, which starts
all again from a checkpoint, and as a converted script. Each trains for --seconds, then one worker is
killed. The checkpoint is --seconds old by then. For the models with BatchNorm, a token is an image.
The last line is JSON, with these figures for each:

    tokens_per_s               before the kill
    tokens_per_s_through_kill  in three times --seconds after it; a step made again does not count
    next_step_after_s          from the kill to the first step that the job had not made before
    pause_of_return_s          the time between two steps of the job, as the killed worker returns
    whole_after_s              from the kill until all workers train again
    steps_made_again           the work that was lost

With --kills it asks instead whether the neighbours survive, since NCCL's kernels use their peers'
memory. It kills one group of the native loop after another. It fails if another one dies, or
averages wrongly.
"""

import argparse
import contextlib
import dataclasses
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import devices
import torch

WORKER = Path(__file__).parent / "workers/throughput_worker.py"
# The checkpoint has been written by then, and the first steps, which are slow, are over.
WARM_STEPS = 15
WINDOW_FACTOR = 3
# The agent keeps this many standbys at most. Steps are timed once they have imported torch.
STANDBYS_MAX = 8
STANDBYS_WITHIN_S = 90.0
STOP_S = 30.0
LOG_CHARS = 3000


@dataclasses.dataclass(frozen=True)
class Step:
    """What one worker says of one step. `tokens` are those of all workers."""

    worker: int
    pid: int
    at: float
    step: int
    participants: int
    tokens: int
    is_right: bool


class Job:
    """A launcher with its workers, and the steps that they have reported."""

    def __init__(self, command: list[str], workers: int, folder: Path) -> None:
        self.steps: list[Step] = []
        # The process that each worker is at the moment.
        self.pids: dict[int, int] = {}
        self.workers = workers
        self._command = command
        self._log = folder / "log"

    def __enter__(self) -> "Job":
        # With the agent's store a restarted torchrun job may read addresses of the attempt before.
        environment = os.environ | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        with self._log.open("w") as log:
            self._launcher = subprocess.Popen(
                self._command, env=environment, stdout=subprocess.PIPE, stderr=log, text=True
            )
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._launcher.terminate()
        try:
            self._launcher.communicate(timeout=STOP_S)
        except subprocess.TimeoutExpired:
            self._launcher.kill()
        if kind is not None:
            print(self.log()[-LOG_CHARS:], file=sys.stderr)

    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def until(self, is_wanted: Callable[[Step], bool]) -> Step:
        assert self._launcher.stdout is not None
        for line in self._launcher.stdout:
            if line.startswith("{"):
                step = Step(**json.loads(line))
                self.steps.append(step)
                self.pids[step.worker] = step.pid
                if is_wanted(step):
                    return step
        raise SystemExit("error: the job has ended")

    def until_warm(self) -> Step:
        self.until(lambda _: len(self.pids) == self.workers)
        first = self.steps[-1].step
        return self.until(lambda step: step.step >= first + WARM_STEPS)

    def until_standbys_wait(self) -> None:
        deadline = time.monotonic() + STANDBYS_WITHIN_S
        wanted = min(self.workers, STANDBYS_MAX)
        self.until(lambda step: step.at > deadline or self._count_standbys() >= wanted)

    def _count_standbys(self) -> int:
        count = 0
        for children in Path(f"/proc/{self._launcher.pid}/task").glob("*/children"):
            with contextlib.suppress(OSError):
                for pid in children.read_text().split():
                    count += (
                        Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"everstep-standby")
                    )
        return count

    def kill(self, worker: int) -> Step:
        """Kill a worker. Return the first step that its next process makes with all others."""
        pid = self.pids[worker]
        os.kill(pid, signal.SIGKILL)
        return self.until(
            lambda step: (
                (step.worker, step.participants) == (worker, self.workers) and step.pid != pid
            )
        )

    def new_steps(self) -> list[Step]:
        """Return the first report of each step, in order."""
        first: dict[int, Step] = {}
        for step in self.steps:
            first.setdefault(step.step, step)
        return [first[number] for number in sorted(first)]


def job_of(way: str, options: argparse.Namespace, folder: Path) -> Job:
    workers = str(options.workers)
    if way == "ddp":
        launcher = ["torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
        launcher += ["--nproc-per-node", workers]
    else:
        launcher = ["everstep.cli", "run", "--replica-groups", workers]
        launcher += ["--job-ranks"] if way == "everstep" else []
        launcher += ["--no-standby"] if options.no_kill else []
        launcher += ["--share-devices"] if options.shares_gpu else []
    worker = [str(WORKER), way, "--device", options.device, "--size", options.size]
    worker += ["--model", options.model]
    worker += ["--checkpoint", str(folder / "checkpoint")]
    worker += ["--shares-gpu"] if options.shares_gpu else []
    command = [sys.executable, "-m", *launcher, "--max-restarts", "100", *worker]
    return Job(command, options.workers, folder)


def steady_rate(job: Job, seconds: float) -> int:
    first = job.until_warm()
    last = job.until(lambda step: step.at >= first.at + seconds and step.step > first.step)
    steps = [step for step in job.new_steps() if first.step < step.step <= last.step]
    return round(sum(step.tokens for step in steps) / (last.at - first.at))


def measure(job: Job, seconds: float) -> dict[str, float]:
    tokens_per_s = steady_rate(job, seconds)
    killed_at = time.monotonic()
    window_ends_at = killed_at + WINDOW_FACTOR * seconds
    old_pids = set(job.pids.values())
    back = job.kill(job.workers - 1)

    def is_without_victim(step: Step) -> bool:
        """A step that was complete at the kill may be reported a moment after it."""
        return step.at > killed_at and (step.participants < job.workers or step.pid not in old_pids)

    highest = max(step.step for step in job.steps)
    job.until(lambda step: step.at >= window_ends_at and step.step > highest)
    new = job.new_steps()
    after = [step for step in new if killed_at < step.at <= window_ends_at]
    next_step = next(filter(is_without_victim, new))
    # Under torchrun all workers return together, so the two pauses are one.
    at_return = next(step for step in new if step.step >= back.step and step.at > killed_at)
    before_return = new[new.index(at_return) - 1]
    of_first_worker = [step.step for step in job.steps if step.worker == 0]
    return {
        "tokens_per_s": tokens_per_s,
        "tokens_per_s_through_kill": round(
            sum(step.tokens for step in after) / (window_ends_at - killed_at)
        ),
        "next_step_after_s": round(next_step.at - killed_at, 3),
        "pause_of_return_s": round(at_return.at - before_return.at, 3),
        "whole_after_s": round(back.at - killed_at, 3),
        "steps_made_again": len(of_first_worker) - len(set(of_first_worker)),
    }


def kill_in_turn(job: Job, kills: int) -> dict[str, Any]:
    chance = random.Random(0)
    died = 0
    for number in range(kills):
        last = job.until_warm()
        step_s = (last.at - job.new_steps()[-WARM_STEPS].at) / WARM_STEPS
        time.sleep(chance.uniform(0.0, step_s))
        victim, before = number % job.workers, dict(job.pids)
        back = job.kill(victim)
        job.until(lambda step, back=back: step.at > back.at and step.step > back.step + 1)
        died += sum(job.pids[other] != pid for other, pid in before.items() if other != victim)
    return {
        "kills": kills,
        "neighbours_died": died,
        "wrong_averages": sum(not step.is_right for step in job.steps),
        "illegal_memory_accesses": job.log().count("illegal memory access"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    devices.add_option(parser)
    parser.add_argument("--size", choices=["full", "small"], help="full on GPUs, else small")
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--model", choices=["gpt", "batchnorm", "sync-batchnorm"], default="gpt")
    parser.add_argument("--no-kill", action="store_true", help="measure only tokens_per_s")
    options = parser.parse_args()
    gpus = torch.cuda.device_count() if options.device == "cuda" else 0
    if options.device == "cuda" and not gpus:
        parser.error("torch sees no GPU here: check nvidia-smi, or use --device cpu")
    options.size = options.size or ("full" if gpus else "small")
    options.workers, options.shares_gpu = max(2, gpus), gpus == 1
    found = {"workers": options.workers, "gpus": gpus, "size": options.size}
    found["model"] = options.model
    with tempfile.TemporaryDirectory(prefix="everstep-bench-") as name:
        folder = Path(name)
        if options.kills:
            with job_of("native", options, folder) as job:
                found |= kill_in_turn(job, options.kills)
            if found["neighbours_died"] or found["wrong_averages"]:
                print(job.log()[-LOG_CHARS:], json.dumps(found), sep="\n")
                sys.exit(1)
        else:
            found["seconds"] = options.seconds
            for way in ("ddp", "everstep"):
                with job_of(way, options, folder) as job:
                    if options.no_kill:
                        found[way] = {"tokens_per_s": steady_rate(job, options.seconds)}
                        continue
                    if way == "everstep":
                        job.until_standbys_wait()
                    found[way] = measure(job, options.seconds)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
