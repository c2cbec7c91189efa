"""What does a rejoining group cost the others? For live_recovery.py.

Three groups train with AdamW and an average of the weights. One is killed and started again, once
for each length of the transfer. The donors' HTTP servers are slowed down so that the state needs
that many steps, in Everstep and in torchft by the same means.
"""

import contextlib
import copy
import itertools
import logging
import multiprocessing
import os
import socketserver
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from rivals import rival

import everstep as es
from workers.job import Job, Process, report

GROUPS = 3
WIDTH = 512
LAYERS = 4
# The weights, Adam's two moments and the average are of four bytes each.
STATE_BYTES = LAYERS * WIDTH * WIDTH * 4 * 4
# An accelerator would be busy for so long in each step.
DEVICE_S = 0.4
BLOCK_BYTES = 64 << 10
STEPS_CALM = 5
# On a busy machine a rejoin takes long. So this limit is for a job that has stopped, or never
# heals.
PATIENCE_S = 900.0
TORCHFT = "torchft"

_forks = multiprocessing.get_context("forkserver")
_forks.set_forkserver_preload(["torch", "torch._dynamo", "everstep.replica_groups.manager"])


def measure(ways: Sequence[str], transfers: Sequence[int]) -> dict[str, dict[int, Any]]:
    """A way is a value of the Manager's `join`, or TORCHFT. `transfers` are lengths in steps."""
    found = {}
    for way in ways:
        with Job(PATIENCE_S) as job:
            rejoins = Rejoins(job, way, _start_lighthouse(job, way))
            usual_s = rejoins.start()
            found[way] = {steps: rejoins.one_rejoin(steps, usual_s) for steps in transfers}
    return found


def tell(found: dict[str, dict[int, Any]]) -> None:
    print("\na return: the others' longest step, in usual ones (aim: at most 1.30 for run_along)")
    print(
        f"{'transfer, steps':>16} {'way':>10} {'longest':>8} {'lost in all':>12} {'back after':>11}"
    )
    for steps in next(iter(found.values())):
        for way, rejoins in found.items():
            it = rejoins[steps]
            print(
                f"{steps:>16} {way:>10} {it['longest']:>8.2f} {it['lost']:>12.1f} "
                f"{it['back_after']:>11.0f}"
            )


def _start_lighthouse(job: Job, way: str) -> str:
    if way == TORCHFT:
        # Its timeouts are the defaults. With a short join timeout, late groups drop out of steps.
        return rival.start_lighthouse(job, min_replicas=1)
    return job.start_lighthouse()


class Rejoins:
    """Lets the last group of a job rejoin again and again, and times the others' steps."""

    def __init__(self, job: Job, way: str, address: str) -> None:
        self._job = job
        self._way = way
        self._address = address
        # The bytes that a donor sends in a second. 0 is no limit.
        self._rate = _forks.Value("d", 0.0, lock=False)
        self._groups: dict[int, Process] = {}

    def start(self) -> float:
        """Start all groups, and return the seconds of a usual step."""
        for group in range(GROUPS):
            self._start(group)
        self._until_calm(GROUPS, 2 * STEPS_CALM)
        return statistics.median(
            step["seconds"] for step in self._groups[0].reports[-2 * STEPS_CALM :]
        )

    def one_rejoin(self, transfer_steps: int, usual_s: float) -> dict[str, float]:
        # A group that the others wait for fetches from both of them at once.
        donors = GROUPS - 1 if self._way == "wait" else 1
        self._rate.value = STATE_BYTES / (transfer_steps * usual_s) / donors
        self._groups.pop(GROUPS - 1).kill()
        self._until_calm(GROUPS - 1, STEPS_CALM)
        others = [group.reports for group in self._groups.values()]
        calm = [step["seconds"] for steps in others for step in steps[-STEPS_CALM:]]
        for steps in others:
            steps.clear()
        self._start(GROUPS - 1)
        self._until_calm(GROUPS, STEPS_CALM)
        # The machine's load may have changed since the start, so these steps are the yardstick.
        calm += [step["seconds"] for steps in others for step in steps[-STEPS_CALM:]]
        usual_s = statistics.median(calm)
        every = [step for steps in others for step in steps]
        made = sum(step["committed"] for step in every)
        spent = sum(step["seconds"] for step in every) / usual_s
        return {
            "longest": max(step["seconds"] for step in every) / usual_s,
            "lost": (spent - made) / len(others),
            "aborted": len(every) - made,
            "back_after": spent / len(others) - STEPS_CALM,
        }

    def _start(self, group: int) -> None:
        arguments = (self._way, self._address, group, self._rate)
        self._groups[group] = self._job.call(
            f"group {group}", train, *arguments, method="forkserver"
        )

    def _until_calm(self, participants: int, count: int) -> None:
        """Wait until the last steps of every living group have had so many participants."""

        def is_calm(group: Process) -> bool:
            last = group.reports[-count:]
            return (
                sum(it["committed"] and it["participants"] == participants for it in last) == count
            )

        self._job.until(
            lambda: all(map(is_calm, self._groups.values())), f"{participants} groups train"
        )


# ---- a group's process

_Stepping = Callable[[Callable[[], None]], tuple[bool, int]]


def train(way: str, address: str, group: int, rate: Any) -> None:
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    os.environ.setdefault("RUST_LOG", "error")
    _throttle(rate)
    torch.manual_seed(0)
    layers = [(torch.nn.Linear(WIDTH, WIDTH), torch.nn.ReLU()) for _ in range(LAYERS)]
    net = torch.nn.Sequential(*itertools.chain(*layers))
    average = copy.deepcopy(net)
    adam = torch.optim.AdamW(net.parameters(), lr=1e-4)
    torch.manual_seed(1 + group)

    def compute() -> None:
        x = torch.randn(8, WIDTH)
        loss = (net(x) - x.roll(1, 1)).square().mean()
        time.sleep(DEVICE_S)
        loss.backward()

    join = _with_torchft if way == TORCHFT else _with_everstep
    with join(way, address, group, {"model": net, "adam": adam, "average": average}) as step:
        began_at = time.monotonic()
        while True:
            committed, participants = step(compute)
            if committed:
                with torch.no_grad():
                    torch._foreach_lerp_([*average.parameters()], [*net.parameters()], 0.01)
            now = time.monotonic()
            report("step", seconds=now - began_at, committed=committed, participants=participants)
            began_at = now


@contextlib.contextmanager
def _with_everstep(
    way: str, address: str, group: int, parts: dict[str, Any]
) -> Iterator[_Stepping]:
    place: dict[str, Any] = {"replica_group_id": group, "replica_groups": GROUPS}
    with es.Manager(lighthouse=address, join=way, **place) as manager:
        es.DistributedDataParallel(manager, parts["model"])
        optimizer = es.Optimizer(manager, parts["adam"])
        manager.register("average", parts["average"])

        def step(compute: Callable[[], None]) -> tuple[bool, int]:
            optimizer.zero_grad()
            compute()
            result = optimizer.step()
            return result.committed, result.participants

        yield step


@contextlib.contextmanager
def _with_torchft(_: str, address: str, group: int, parts: dict[str, Any]) -> Iterator[_Stepping]:
    """Its asynchronous quorum heals beside one pass. The gradients travel as in rival_worker.py."""
    store = dist.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)

    def save() -> dict[str, object]:
        return {name: part.state_dict() for name, part in parts.items()}

    def load(state: dict[str, Any]) -> None:
        for name, part in parts.items():
            part.load_state_dict(state[name])

    options = {"state_dict": save, "load_state_dict": load}
    with rival.manager(address, group, store.port, **options) as manager:

        def step(compute: Callable[[], None]) -> tuple[bool, int]:
            manager.start_quorum()
            parts["adam"].zero_grad()
            compute()
            gradients = [parameter.grad for parameter in parts["model"].parameters()]
            flat = torch.cat([gradient.flatten() for gradient in gradients])
            manager.allreduce(flat).wait()
            averages = flat.split([gradient.numel() for gradient in gradients])
            for gradient, values in zip(gradients, averages, strict=True):
                gradient.copy_(values.view_as(gradient))
            if committed := manager.should_commit():
                parts["adam"].step()
            return committed, manager.num_participants()

        yield step


def _throttle(rate: Any) -> None:
    """Limit what the standard library's HTTP server sends, which both transports are built on."""
    writer = socketserver._SocketWriter  # type: ignore[attr-defined]
    write = writer.write

    def slowly(self: Any, data: Any) -> int:
        view = memoryview(data).cast("B")
        for at in range(0, len(view), BLOCK_BYTES):
            block = view[at : at + BLOCK_BYTES]
            if rate.value:
                time.sleep(len(block) / rate.value)
            write(self, block)
        return len(view)

    writer.write = slowly
