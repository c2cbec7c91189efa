"""One replica group of a benchmark, in a process of its own: trains the demo's GPT and reports as JSON lines.

Every line has `at`, the monotonic clock, which all processes of a host share. Reports: each step, and each change of
the member's machine (notice, granted, settled, ...). Standard input takes `die POINT STEP` (SIGKILL itself there),
`hang STEP` (its training thread stalls after that step); at its end the process ends.

`--device cuda` trains on the GPU, over NCCL. `--compute-s` makes every forward pass sleep so long, on a smaller model:
that stands for an accelerator, so that the groups do not share what they compute with.
"""

import argparse
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader

import everstep as es
from everstep.commands.demo.model import BATCH_SIZE, GPT, LEARNING_RATE, Windows
from everstep.replica_groups.collectives.process_group import ReduceOp
from workers.job import report

# "optimizer": committed, no parameter changed yet; "stepped": in optimizer.step(), after the parameters changed.
POINTS = ("forward", "backward", "reduction", "reduced", "vote", "optimizer", "stepped")


class Orders:
    """What the benchmark tells this worker."""

    def __init__(self) -> None:
        self.die_in, self.die_at = "", -1
        self.hang_at = -1
        self.step = 0  # that is being made
        threading.Thread(target=self._read, name="orders", daemon=True).start()

    def _read(self) -> None:
        for line in sys.stdin:
            match line.split():
                case ["die", point, step]:
                    self.die_in, self.die_at = point, int(step)
                case ["hang", step]:
                    self.hang_at = int(step)
        os._exit(0)  # from a thread, sys.exit would end only the thread

    def strike(self, point: str) -> None:
        if self.die_in == point and self.step >= self.die_at:
            report("died", point=point)
            os.kill(os.getpid(), signal.SIGKILL)


class Changes(logging.Handler):
    """Everstep's log lines as reports."""

    def emit(self, record: logging.LogRecord) -> None:
        fields = getattr(record, "everstep", {})
        if "event" in fields:
            report("change", what=fields["event"], quorum=fields.get("quorum", ""))
        elif record.getMessage().partition("] ")[2].startswith("recovered step="):
            report("change", what="took state", quorum="")


def watch_operations(manager: es.Manager, orders: Orders) -> None:
    """Strike when gradients are being reduced, and when the members vote on the step."""
    runtime = manager._engine.participant.session.runtime
    assert runtime is not None
    allreduce, least = runtime.process_group.allreduce, runtime.process_group.least

    def watched(tensor: torch.Tensor, op: ReduceOp = ReduceOp.SUM, *what: str | None) -> Any:
        work = allreduce(tensor, op, *what)
        if tensor.is_floating_point():  # not the header of the step
            orders.strike("reduction")
        return work

    def watched_vote(what: str, numbers: Sequence[int], *, is_patient: bool = False) -> Any:
        orders.strike("vote")
        return least(what, numbers, is_patient=is_patient)

    runtime.process_group.allreduce = watched  # type: ignore[method-assign]
    runtime.process_group.least = watched_vote  # type: ignore[method-assign]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--compute-s", type=float, default=0.0)
    devices.add_option(parser)
    options = parser.parse_args()
    compute_s, device, backend = options.compute_s, options.device, devices.backend(options.device)
    torch.set_num_threads(1)
    logger = logging.getLogger("everstep")
    logger.setLevel(logging.DEBUG)
    logger.addHandler(Changes())
    orders = Orders()
    report("started", pid=os.getpid())
    dataset = Windows(16) if compute_s else Windows()
    net = (GPT(context=16, layers=1, width=32) if compute_s else GPT()).to(device)
    next(iter(net.children())).register_forward_hook(lambda *_: orders.strike("forward"))
    if compute_s:
        net.register_forward_pre_hook(lambda *_: time.sleep(compute_s))
    next(net.parameters()).register_hook(lambda _: orders.strike("backward"))  # type: ignore[no-untyped-call]
    with es.Manager(backend=backend, join="run_along") as manager:
        watch_operations(manager, orders)
        model = es.DistributedDataParallel(manager, net)
        inner = torch.optim.AdamW(net.parameters(), lr=LEARNING_RATE)
        inner.register_step_pre_hook(lambda *_: orders.strike("optimizer"))
        inner.register_step_post_hook(lambda *_: orders.strike("stepped"))
        optimizer = es.Optimizer(manager, inner)
        sampler = es.DistributedSampler(manager, dataset, batch_size=BATCH_SIZE)
        loader = DataLoader(dataset, batch_sampler=sampler)
        for _ in sampler.epochs(1_000_000):
            for tokens, targets in sampler.batches(loader):
                orders.step = manager.current_step() + 1
                tokens, targets = tokens.to(device), targets.to(device)
                if 0 <= orders.hang_at <= orders.step:
                    report("hung")
                    # a kernel that does not end; the script continues until it waits for it
                    if device == "cuda":
                        torch.cuda._sleep(1 << 62)  # type: ignore[no-untyped-call]
                    else:
                        threading.Event().wait()
                optimizer.zero_grad()
                F.cross_entropy(model(tokens).flatten(0, 1), targets.flatten()).backward()  # type: ignore[no-untyped-call]
                orders.strike("reduced")
                result = optimizer.step()
                fields = {
                    "step": result.step,
                    "committed": result.committed,
                    "participants": result.participants,
                }
                report("step", **fields, why=result.why, ran_along=result.ran_along)


if __name__ == "__main__":
    main()
