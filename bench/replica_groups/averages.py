"""Whether a fault during a reduction can give any group a wrong result.

    python bench/replica_groups/averages.py [--device cuda] [--kills 8] [--cuts 40] [--megabytes 64]

One group runs on each GPU, and does nothing but reduce numbers whose sum is known. At random
moments a group is killed, or its TCP connections to the others are cut. Another group
hears of that late, so that its neighbours abort first, which may let its kernel end with stale
bytes. The exit code is 1 if a script was given such a result.
"""

import argparse
import dataclasses
import json
import os
import random
import signal
import socket
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
import torch
from throughput import PATIENCE_S, Step, Steps
from workers.job import LOG_CHARS, Job

import everstep as es
from everstep.net.sockets import find_sockets, shut_down

REDUCTIONS_PER_STEP = 4
STEPS_BETWEEN_FAULTS = 3
# One group's host is stopped for this long at each fault, while its GPU keeps running.
LATE_S = 0.3
# The numbers of a reduction repeat after this many elements, and after this many reductions.
PERIOD = 251


def cut_connections(*_: object) -> None:
    """Spare the link to the lighthouse, without which the group would be restarted."""
    spared = int(os.environ["EVERSTEP_LIGHTHOUSE"].rpartition(":")[2])
    connected = find_sockets(lambda ends: ends.remote is not None and ends.remote[1] != spared)
    for duplicate in shut_down(connected, socket.SHUT_RDWR):
        duplicate.close()


def is_a_sum(result: torch.Tensor, common: torch.Tensor, groups: int) -> bool:
    """Each group adds `common` and a bit of its own. So the low bits say who has taken part."""
    who = int(result[0]) % (1 << groups)
    return who > 0 and torch.equal(result, common * bin(who).count("1") + who)


def work(options: argparse.Namespace) -> None:
    group, groups = int(os.environ["REPLICA_GROUP_ID"]), int(os.environ["NUM_REPLICA_GROUPS"])
    if options.shares_gpu:
        devices.backend(options.device)
    if options.device == "cuda":
        torch.cuda.set_device(group % torch.cuda.device_count())
    signal.signal(signal.SIGUSR1, cut_connections)
    positions = torch.arange(int(options.megabytes * 2**20) // 8, device=options.device)
    with es.Manager(backend="nccl" if options.device == "cuda" else "gloo") as manager:
        while True:
            manager.start_step()
            first = manager.current_step() * REDUCTIONS_PER_STEP
            commons = [
                (positions + number) % PERIOD * (1 << groups)
                for number in range(first, first + REDUCTIONS_PER_STEP)
            ]
            results = [common + (1 << group) for common in commons]
            for handle in [manager.allreduce(result, "sum") for result in results]:
                handle.wait()
            if manager.should_commit():
                pairs = zip(results, commons, strict=True)
                step = Step(
                    worker=group,
                    pid=os.getpid(),
                    at=time.monotonic(),
                    step=manager.current_step(),
                    participants=manager.num_participants(),
                    tokens=0,
                    is_right=all(is_a_sum(result, common, groups) for result, common in pairs),
                )
                sys.stdout.write(json.dumps(dataclasses.asdict(step)) + "\n")


def until_all_step(steps: Steps) -> float:
    """Read on until every group has made some more steps with all others. Return a step's time."""
    began_at = time.monotonic()
    ends: dict[int, list[float]] = {worker: [] for worker in range(steps.workers)}

    def is_enough(step: Step) -> bool:
        if step.at > began_at and step.participants == steps.workers:
            ends[step.worker].append(step.at)
        return min(map(len, ends.values())) >= STEPS_BETWEEN_FAULTS

    steps.until(is_enough)
    return ends[0][-1] - ends[0][-2]


def strike(steps: Steps, kills: int, cuts: int) -> None:
    chance = random.Random(0)
    faults = [signal.SIGKILL] * kills + [signal.SIGUSR1] * cuts
    chance.shuffle(faults)
    for fault in faults:
        time.sleep(chance.uniform(0.0, until_all_step(steps)))
        victim, late = chance.sample(sorted(steps.pids.values()), 2)
        os.kill(late, signal.SIGSTOP)
        os.kill(victim, fault)
        time.sleep(LATE_S)
        os.kill(late, signal.SIGCONT)
    until_all_step(steps)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    devices.add_option(parser)
    parser.add_argument("--kills", type=int, default=8)
    parser.add_argument("--cuts", type=int, default=40)
    parser.add_argument("--megabytes", type=float, default=64.0, help="of each reduction")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--shares-gpu", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options)
        return
    gpus = torch.cuda.device_count() if options.device == "cuda" else 0
    if options.device == "cuda" and not gpus:
        parser.error("torch sees no GPU here: check nvidia-smi, or use --device cpu")
    groups = max(2, gpus)
    command = [sys.executable, "-m", "everstep.cli", "run", "--replica-groups", str(groups)]
    command += ["--max-restarts", "1000", *(["--share-devices"] if gpus == 1 else [])]
    command += [__file__, *sys.argv[1:], "--worker", *(["--shares-gpu"] if gpus == 1 else [])]
    with Job(PATIENCE_S) as job:
        launcher = job.launch("the launcher", command)
        steps = Steps(job, launcher, groups)
        strike(steps, options.kills, options.cuts)
        wrong = sum(not step.is_right for step in steps.received)
        if wrong:
            print(launcher.log()[-LOG_CHARS:])
    found = {"groups": groups, "kills": options.kills, "cuts": options.cuts}
    found |= {"reductions": len(steps.received) * REDUCTIONS_PER_STEP, "wrong_steps": wrong}
    print(json.dumps(found))
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    main()
