"""The real jobs of scale.py. The groups are forked from one process, so that they share torch."""

import collections
import dataclasses
import gc
import logging
import multiprocessing
import os
import signal
import socket
import tempfile
import threading
from multiprocessing.connection import Connection
from typing import Any

import torch

import everstep as es
from workers.counters import received_bytes, sent_and_received
from workers.job import Job, report
from workers.lighthouse_process import PATIENCE_S, start_patient_lighthouse

STATE_BYTES = 2 << 20
# The last group that lives is killed after each of these steps.
KILLED_AFTER = (2, 4)
STEPS = 7
RESUMED_STEPS = 3
_SO_MAX_PACING_RATE = 47
_STATE_THREAD = "everstep-recovery"
_STORE_THREAD = "everstep-store"


@dataclasses.dataclass(frozen=True)
class Setup:
    """What each group of a job is told."""

    groups: int
    transfer_s: float
    folder: str
    last_step: int


@dataclasses.dataclass(frozen=True)
class Counts:
    """What a group has counted from its start until the end of a step."""

    participants: int
    connections: int
    state_bytes: int
    store_bytes: int


class Servers:
    """Counts the bytes of this process's servers, and slows down the one for the state."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        # Maps each open connection to the name of the thread that has accepted it.
        self._open: dict[socket.socket, str] = {}
        self._closed_bytes: collections.Counter[str] = collections.Counter()

    def watch(self, state_bytes_a_second: int) -> None:
        accept = socket.socket.accept
        close = socket.socket.close

        def accept_and_note(listener: socket.socket) -> Any:
            connection, address = accept(listener)
            thread = threading.current_thread().name
            if thread == _STATE_THREAD:
                connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, state_bytes_a_second)
            with self._lock:
                self._open[connection] = thread
            return connection, address

        def count_and_close(connection: socket.socket) -> None:
            with self._lock:
                if thread := self._open.pop(connection, None):
                    self._closed_bytes[thread] += sum(sent_and_received(connection))
            close(connection)

        socket.socket.accept = accept_and_note  # type: ignore[method-assign, assignment]
        socket.socket.close = count_and_close  # type: ignore[method-assign, assignment]

    def bytes_of(self, thread: str) -> int:
        with self._lock:
            still_open = [it for it, name in self._open.items() if name == thread]
            return self._closed_bytes[thread] + sum(sum(sent_and_received(it)) for it in still_open)


def train(setup: Setup, group: int, lighthouse: str, begin: Connection) -> None:
    """Train, and report the Counts by step before the process ends or is killed."""
    # Groups that began at once would take the processor from the parent that forks the others.
    begin.poll(PATIENCE_S)
    torch.set_num_threads(1)
    logging.getLogger("everstep").setLevel(logging.ERROR)
    servers = Servers()
    servers.watch(int(STATE_BYTES / setup.transfer_s))
    torch.manual_seed(group)
    net = torch.nn.Linear(64, 64)
    net.frozen = torch.nn.Parameter(torch.rand(STATE_BYTES // 4), requires_grad=False)
    killed_after = dict(zip(reversed(range(setup.groups)), KILLED_AFTER, strict=False)).get(group)
    counts = {}
    with es.Manager(
        lighthouse=lighthouse,
        replica_group_id=group,
        replica_groups=setup.groups,
        connect_timeout_s=PATIENCE_S,
        ignore=["counts"],
    ) as manager:
        model = es.DistributedDataParallel(manager, net)
        optimizer = es.Optimizer(manager, torch.optim.SGD([net.weight, net.bias], 0.01))
        es.Checkpointer(manager, setup.folder, every_steps=1000)
        for _ in manager.steps(setup.last_step):
            optimizer.zero_grad()
            model(torch.randn(2, 64)).square().mean().backward()
            result = optimizer.step()
            counts[manager.current_step()] = Counts(
                participants=result.participants,
                connections=len(received_bytes()),
                state_bytes=servers.bytes_of(_STATE_THREAD),
                store_bytes=servers.bytes_of(_STORE_THREAD),
            )
            if manager.current_step() == killed_after:
                _report_counts(counts)
                os.kill(os.getpid(), signal.SIGKILL)
    _report_counts(counts)


def _report_counts(counts: dict[int, Counts]) -> None:
    report("counted", by_step={step: dataclasses.asdict(it) for step, it in counts.items()})


def run(setup: Setup) -> dict[int, list[Counts]]:
    """Return for each step the counts of the groups that have made it."""
    by_step = collections.defaultdict(list)
    begin, starter = multiprocessing.Pipe(duplex=False)
    with begin, starter, Job(PATIENCE_S) as job:
        address, _ = start_patient_lighthouse(job)
        groups = [
            job.call(f"group {number}", train, setup, number, address, begin, method="fork")
            for number in range(setup.groups)
        ]
        starter.send(None)
        for group in groups:
            # A group ends, or kills itself, after its only report.
            group.may_end = True
        for group in groups:
            for step, counts in job.next_report(group)["by_step"].items():
                by_step[int(step)].append(Counts(**counts))
    return dict(by_step)


def measure(groups: int, transfer_s: float) -> dict[str, float]:
    # Import what the groups need before they are forked, and keep the collector from copying it.
    _ = es.Manager, es.DistributedDataParallel, es.Optimizer, es.Checkpointer
    torch.optim.SGD([torch.zeros(1)], 0.01)
    gc.freeze()
    with tempfile.TemporaryDirectory(prefix="everstep-scale-") as folder:
        first = run(Setup(groups, transfer_s, folder, STEPS))
        resumed = run(Setup(groups, transfer_s, folder, STEPS + RESUMED_STEPS))
    # At the very last step, the quicker groups are closing their connections already.
    settled = first[STEPS - 1]
    assert {it.participants for it in first[1]} == {groups}, "not all groups have started"
    assert {it.participants for it in settled} == {groups - len(KILLED_AFTER)}
    assert min(resumed) == STEPS + 1, "the job has not resumed"
    assert {it.participants for it in resumed[STEPS + 1]} == {groups}
    store_bytes = sum(it.store_bytes for it in settled) - sum(it.store_bytes for it in first[1])
    return {
        "groups": groups,
        "start": round(max(it.state_bytes for it in first[1]) / STATE_BYTES, 1),
        "resume": round(max(it.state_bytes for it in resumed[STEPS + 1]) / STATE_BYTES, 1),
        "connections": max(it.connections for it in settled),
        "store_kb": round(store_bytes / len(KILLED_AFTER) / 1e3, 1),
    }
