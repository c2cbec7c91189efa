"""A job as users write it, on a storage with faults: `job.py FOLDER STEPS [FAULT NUMBER]`.

Each rank prints a line of JSON when it begins and after each step. The faults are those of
`faulty://`: `random SEED`, `kill BOUNDARY` and `hang STEP`.
"""

import errno
import hashlib
import itertools
import json
import logging
import os
import random
import signal
import sys
import threading
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

import everstep as es
from tests.replica_groups.checkpoints.faulty import FAULTS
from tests.support.kit.loop import make_step, wrap

ERRORS = (
    OSError(errno.EIO, "Input/output error"),
    OSError(errno.ESTALE, "Stale file handle"),
    OSError(errno.ENOSPC, "No space left on device"),
    FileNotFoundError(),
    PermissionError(),
    TimeoutError(),
    ConnectionResetError(),
    RuntimeError("the client has lost its session"),
    KeyError("Contents"),
)
BOUNDARIES = ("open", "close", "mv", "rm_file")


def fail_at_random(seed):
    """One call in ten fails or is slow, before or after its work. Some failures last."""
    chance = random.Random(f"{seed} {os.environ.get('REPLICA_GROUP_ID')} {os.environ.get('RANK')}")
    outage = []

    def hook(call, path):
        if outage:
            raise outage.pop()
        if chance.random() < 0.05:
            if chance.random() < 0.3:
                time.sleep(0.2 * chance.random())
                return
            if chance.random() < 0.03:
                outage.extend([ERRORS[0]] * 10)
            raise chance.choice(ERRORS)

    FAULTS.before = FAULTS.after = hook


def kill_at(boundary):
    """Kill this process at that file boundary of its saves."""
    count = itertools.count()

    def hook(call, path):
        if call in BOUNDARIES and "/step-" in path and next(count) == boundary:
            os.kill(os.getpid(), signal.SIGKILL)

    FAULTS.after = FAULTS.before = hook


def hang_in(step):
    def hook(call, path):
        if call == "write" and f"/step-{step}/" in path:
            threading.Event().wait()

    FAULTS.before = hook


def tell(event, manager, net, **more):
    step = manager.current_step()
    weights = str([tensor.tolist() for tensor in net.state_dict().values()])
    digest = hashlib.sha256(weights.encode()).hexdigest()[:12]
    line = {"event": event, "step": step, "weights": digest} | more
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


def main(folder, steps, fault="", number="0"):
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    if fault:
        {"random": fail_at_random, "kill": kill_at, "hang": hang_in}[fault](int(number))
    torch.set_num_threads(1)
    net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
    numbers = torch.arange(4096)
    dataset = TensorDataset(torch.stack([numbers % n / n for n in (2, 3, 5, 7)], 1), numbers)
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net, torch.optim.AdamW(net.parameters()))
        sampler = es.DistributedSampler(manager, dataset, batch_size=2)
        loader = DataLoader(dataset, batch_sampler=sampler)
        es.RngState(manager)
        timeout_s = 30.0 if fault else None
        es.Checkpointer(manager, folder, every_steps=5, keep=2, retry_s=0.1, timeout_s=timeout_s)
        tell("begin", manager, net)
        if manager.current_step() >= int(steps):
            return
        for inputs, samples in sampler.batches(loader):
            if make_step(model, optimizer, inputs):
                tell("step", manager, net, samples=samples.tolist(), drawn=torch.rand(1).item())
            if manager.current_step() >= int(steps):
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
