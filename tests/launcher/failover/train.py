"""The README's loop. `train.py FOLDER NODE` logs each commit, and halts where it is told to.

It ends after the file FOLDER/enough has appeared. While FOLDER/halt-NODE-PLACE exists, it does not
pass that place of the step, and says so with a file halted-NODE-PLACE.
"""

import atexit
import json
import os
import sys
import threading
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.launcher.failover.model import BATCH_SIZE, Net, make_data, make_optimizer

STEP_S = float(os.environ.get("STEP_S", "0.05"))


def register_ballast(manager, megabytes):
    """Add state that takes a while to fetch, and that must arrive whole."""
    # It differs between processes, since a joiner does not fetch what it holds already.
    ballast = torch.arange(megabytes << 18, dtype=torch.int32) + os.getpid()

    def load(state):
        ballast.copy_(state["ballast"])
        assert (ballast.diff() == 1).all()

    manager.register_state_dict_fn("ballast", load, lambda: {"ballast": ballast})


def main(folder, node):
    never = threading.Event()

    def reach(place):
        while (folder / f"halt-{node}-{place}").exists():
            (folder / f"halted-{node}-{place}").touch()
            never.wait(0.01)

    # This stands for what scripts do at their end, such as the upload of a tracker's logs.
    atexit.register(reach, "cleanup")
    torch.set_num_threads(1)
    if os.environ.get("OWN_PROCESS_GROUP"):
        torch.distributed.init_process_group("gloo")
    with es.Manager() as manager, (folder / f"steps-{node}-{os.getpid()}").open("w") as log:
        net = Net()
        model = es.DistributedDataParallel(manager, net)
        sgd = make_optimizer(net)
        sgd.register_step_post_hook(lambda *_: reach("optimizer"))
        optimizer = es.Optimizer(manager, sgd)
        manager.register_state_dict_fn("place", lambda _: reach("joining"), dict)
        if megabytes := int(os.environ.get("BALLAST_MB", "0")):
            register_ballast(manager, megabytes)
        data = make_data()
        sampler = es.DistributedSampler(manager, data, batch_size=BATCH_SIZE)
        if os.environ.get("CHECKPOINTS"):
            es.Checkpointer(manager, folder / "checkpoints")
        ranks = int(os.environ["WORLD_SIZE"])
        # A world has no group's name until it is started again as replica groups.
        place = int(os.environ.get("REPLICA_GROUP_ID", "0")) * ranks + int(os.environ["RANK"])
        for x, ids in sampler.batches(DataLoader(data, batch_sampler=sampler)):
            optimizer.zero_grad()
            loss = model(x, ids, place)
            reach("forward")
            loss.backward()
            enough = torch.tensor(float((folder / "enough").exists()))
            manager.allreduce(enough, op="max").wait()
            reach("reduced")
            if result := optimizer.step():
                batches = net.batches(result.participants * ranks)
                commit = [
                    result.step,
                    result.participants,
                    time.monotonic(),
                    batches,
                    net.weights(),
                ]
                print(json.dumps(commit), file=log, flush=True)
                if enough:
                    break
            never.wait(STEP_S)
            reach("between")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
