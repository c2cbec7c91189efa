"""How long do the survivors of a job pause for a joiner, beyond its transfer? For live_recovery.py."""

import logging
import re
import statistics
import time
from typing import Any

import torch

import everstep as es
from workers.job import Job, Process, report

DEADLINE_S = 300.0
TENSORS = 64


def pauses(mib: int, times: int) -> dict[str, Any]:
    found: list[float] = []
    fetches: list[float] = []
    for _ in range(times):
        fetch_s, longest_s = _join_once(mib)
        found.append((longest_s - fetch_s) * 1e3)
        fetches.append(fetch_s * 1e3)
    return {
        "beyond_ms": statistics.median(found),
        "worst_ms": max(found),
        "fetch_ms": statistics.median(fetches),
    }


def _join_once(mib: int) -> tuple[float, float]:
    """Seconds of the joiner's transfer, and by which the slower survivor's longest step exceeded its others."""
    with Job(DEADLINE_S) as job:
        address = job.start_lighthouse()
        survivors = [job.call(f"group {it}", train, address, it, mib) for it in (0, 1)]
        job.until(lambda: min(_count(it, 2) for it in survivors) > 50, "two groups train")
        joiner = job.call("the joiner", train, address, 2, mib)
        job.until(lambda: min(_count(it, 3) for it in (*survivors, joiner)) > 10, "three train")
    steps = [
        [it["seconds"] for it in group.reports[50:] if it["event"] == "step"] for group in survivors
    ]
    fetch_s = max(it["seconds"] for it in joiner.reports if it["event"] == "fetched")
    return fetch_s, max(max(took) - statistics.median(took) for took in steps)


def _count(group: Process, participants: int) -> int:
    return sum(it.get("participants") == participants for it in group.reports)


def train(address: str, group: int, mib: int) -> None:
    """A replica group whose steps are quick and whose state is large: most of it is frozen."""
    torch.set_num_threads(1)
    size = (mib << 20) // TENSORS // 4
    tensors = [torch.full((size,), float(group)) for _ in range(TENSORS)]
    ballast = torch.nn.ParameterList(
        torch.nn.Parameter(tensor, requires_grad=False) for tensor in tensors
    )
    net = torch.nn.Linear(16, 16)
    fetched = _Lines()
    logging.getLogger("everstep").addHandler(fetched)
    logging.getLogger("everstep").setLevel(logging.DEBUG)
    with es.Manager(
        lighthouse=address, replica_group_id=group, min_replicas=2, join="wait"
    ) as manager:
        model = es.DistributedDataParallel(manager, net)
        manager.register("ballast", ballast)
        optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))
        while True:
            began_at = time.monotonic()
            optimizer.zero_grad()
            model(torch.ones(4, 16)).sum().backward()
            time.sleep(0.01)  # stands for an accelerator that is busy
            optimizer.step()
            report(
                "step", participants=manager.num_participants(), seconds=time.monotonic() - began_at
            )


class _Lines(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if (
            found := re.search(r"recovered step=.* fetch_ms=([\d.]+)", record.getMessage())
        ) is not None:
            report("fetched", seconds=float(found[1]) / 1e3)
