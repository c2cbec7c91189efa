"""Tokens a second on all GPUs of this machine, without a failure and through `kill -9` of a worker.

    python bench/replica_groups/throughput.py [--device cuda] [--size full|small] [--seconds 20] [--kills N]
                               [--model gpt|batchnorm] [--no-kill]

It trains one model twice, with a process for each GPU: with torch's DDP under torchrun, which starts
all again from a checkpoint, and as a native loop. Each trains for --seconds, then one worker is
killed. The checkpoint is --seconds old by then. For the model with BatchNorm, a token is an image.
The last line is JSON, with these figures for each:

    tokens_per_s               before the kill
    tokens_per_s_through_kill  in three times --seconds after it; a step made again does not count
    next_step_after_s          from the kill to the first step that the job had not made before
    pause_of_return_s          the time between two steps of the job, as the killed worker rejoins
    whole_after_s              from the kill until all workers train again
    steps_made_again           the work that was lost

With --kills it asks instead whether the neighbours survive, since NCCL's kernels use their peers'
memory. It kills one group after another. It fails if another one dies, or
averages wrongly.
"""

import argparse
import dataclasses
import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
import torch
from workers.job import LOG_CHARS, Job, Process

WORKER = Path(__file__).parents[1] / "workers/throughput_worker.py"
# The checkpoint has been written by then, and the first steps, which are slow, are over.
WARM_STEPS = 15
WINDOW_FACTOR = 3
# The agent keeps this many standbys at most. Steps are timed once they have imported torch.
STANDBYS_MAX = 8
STANDBYS_WITHIN_S = 90.0
# On an emulated GPU, a job's first step takes minutes.
PATIENCE_S = 1800.0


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


class Steps:
    """The steps that the workers of one launcher have reported, as far as they were asked for."""

    def __init__(self, job: Job, launcher: Process, workers: int) -> None:
        self.received: list[Step] = []
        # The process that each worker is at the moment.
        self.pids: dict[int, int] = {}
        self.workers = workers
        self.launcher = launcher
        self._job = job

    def until(self, is_wanted: Callable[[Step], bool]) -> Step:
        while True:
            step = Step(**self._job.next_report(self.launcher))
            self.received.append(step)
            self.pids[step.worker] = step.pid
            if is_wanted(step):
                return step

    def until_warm(self) -> Step:
        self.until(lambda _: len(self.pids) == self.workers)
        first = self.received[-1].step
        return self.until(lambda step: step.step >= first + WARM_STEPS)

    def until_standbys_wait(self) -> None:
        deadline = time.monotonic() + STANDBYS_WITHIN_S
        wanted = min(self.workers, STANDBYS_MAX)
        self.until(lambda step: step.at > deadline or len(self.launcher.standbys()) >= wanted)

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
        for step in self.received:
            first.setdefault(step.step, step)
        return [first[number] for number in sorted(first)]


def launch(job: Job, way: str, options: argparse.Namespace) -> Steps:
    workers = str(options.workers)
    if way == "ddp":
        launcher = ["torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
        launcher += ["--nproc-per-node", workers]
    else:
        launcher = ["everstep.cli", "run", "--replica-groups", workers]
        launcher += ["--no-standby"] if options.no_kill else []
        launcher += ["--share-devices"] if options.shares_gpu else []
    worker = [str(WORKER), way, "--device", options.device, "--size", options.size]
    worker += ["--model", options.model]
    worker += ["--checkpoint", str(job.folder / "checkpoint")]
    worker += ["--shares-gpu"] if options.shares_gpu else []
    command = [sys.executable, "-m", *launcher, "--max-restarts", "100", *worker]
    # With the agent's store a restarted torchrun job may read addresses of the attempt before.
    variables = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    return Steps(job, job.launch("the launcher", command, variables), options.workers)


def steady_rate(steps: Steps, seconds: float) -> int:
    first = steps.until_warm()
    last = steps.until(lambda step: step.at >= first.at + seconds and step.step > first.step)
    timed = [step for step in steps.new_steps() if first.step < step.step <= last.step]
    return round(sum(step.tokens for step in timed) / (last.at - first.at))


def measure(steps: Steps, seconds: float) -> dict[str, float]:
    tokens_per_s = steady_rate(steps, seconds)
    killed_at = time.monotonic()
    window_ends_at = killed_at + WINDOW_FACTOR * seconds
    old_pids = set(steps.pids.values())
    back = steps.kill(steps.workers - 1)

    def is_without_victim(step: Step) -> bool:
        """A step that was complete at the kill may be reported a moment after it."""
        return step.at > killed_at and (
            step.participants < steps.workers or step.pid not in old_pids
        )

    highest = max(step.step for step in steps.received)
    steps.until(lambda step: step.at >= window_ends_at and step.step > highest)
    new = steps.new_steps()
    after = [step for step in new if killed_at < step.at <= window_ends_at]
    next_step = next(filter(is_without_victim, new))
    # Under torchrun all workers return together, so the two pauses are one.
    at_rejoin = next(step for step in new if step.step >= back.step and step.at > killed_at)
    before_rejoin = new[new.index(at_rejoin) - 1]
    of_first_worker = [step.step for step in steps.received if step.worker == 0]
    return {
        "tokens_per_s": tokens_per_s,
        "tokens_per_s_through_kill": round(
            sum(step.tokens for step in after) / (window_ends_at - killed_at)
        ),
        "next_step_after_s": round(next_step.at - killed_at, 3),
        "pause_of_return_s": round(at_rejoin.at - before_rejoin.at, 3),
        "whole_after_s": round(back.at - killed_at, 3),
        "steps_made_again": len(of_first_worker) - len(set(of_first_worker)),
    }


def kill_in_turn(steps: Steps, kills: int) -> dict[str, Any]:
    chance = random.Random(0)
    died = 0
    for number in range(kills):
        last = steps.until_warm()
        step_s = (last.at - steps.new_steps()[-WARM_STEPS].at) / WARM_STEPS
        time.sleep(chance.uniform(0.0, step_s))
        victim, before = number % steps.workers, dict(steps.pids)
        back = steps.kill(victim)
        steps.until(lambda step, back=back: step.at > back.at and step.step > back.step + 1)
        died += sum(steps.pids[other] != pid for other, pid in before.items() if other != victim)
    return {
        "kills": kills,
        "neighbours_died": died,
        "wrong_averages": sum(not step.is_right for step in steps.received),
        "illegal_memory_accesses": steps.launcher.log().count("illegal memory access"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    devices.add_option(parser)
    parser.add_argument("--size", choices=["full", "small"], help="full on GPUs, else small")
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--model", choices=["gpt", "batchnorm"], default="gpt")
    parser.add_argument("--no-kill", action="store_true", help="measure only tokens_per_s")
    options = parser.parse_args()
    gpus = torch.cuda.device_count() if options.device == "cuda" else 0
    if options.device == "cuda" and not gpus:
        parser.error("torch sees no GPU here: check nvidia-smi, or use --device cpu")
    options.size = options.size or ("full" if gpus else "small")
    options.workers, options.shares_gpu = max(2, gpus), gpus == 1
    found = {"workers": options.workers, "gpus": gpus, "size": options.size}
    found["model"] = options.model
    if options.kills:
        with Job(PATIENCE_S) as job:
            steps = launch(job, "checked", options)
            found |= kill_in_turn(steps, options.kills)
            log = steps.launcher.log()
        if found["neighbours_died"] or found["wrong_averages"]:
            print(log[-LOG_CHARS:], json.dumps(found), sep="\n")
            sys.exit(1)
    else:
        found["seconds"] = options.seconds
        for way in ("ddp", "everstep"):
            with Job(PATIENCE_S) as job:
                steps = launch(job, way, options)
                if options.no_kill:
                    found[way] = {"tokens_per_s": steady_rate(steps, options.seconds)}
                    continue
                if way == "everstep":
                    steps.until_standbys_wait()
                found[way] = measure(steps, options.seconds)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
