"""Two processes that run the loops: under torch's DDP together, and under Everstep as a replica group each."""

import contextlib
import io
import itertools
import os
import traceback
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

import everstep as es
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.kit.forks import Forked
from tests.loops.habits import LOOPS
from tests.loops.strategy import EverstepStrategy, Strategy

PATIENT = LighthouseSettings(port=0, heartbeat_timeout_s=10.0)  # torch.compile holds the GIL


class Outcome(NamedTuple):
    """What one process has at the end of a loop."""

    equal_everywhere: list[torch.Tensor]
    buffers: list[torch.Tensor]


def serve(rank: int, meeting: str, pipe: Connection) -> None:
    """A process's whole life: run what it is asked to, until the pipe closes."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{meeting}", rank=rank, world_size=2)
    with contextlib.suppress(EOFError, ConnectionResetError):
        while True:
            loop, place = pipe.recv()
            try:
                pipe.send(_packed(_run(loop, rank, place)))
            except (Exception, SystemExit):
                pipe.send(traceback.format_exc())


def _run(loop: str, rank: int, place: dict[str, Any] | None) -> Outcome:
    if place is None:
        strategy = Strategy(rank)
        LOOPS[loop](strategy)
        return Outcome(strategy.results(), strategy.buffers())
    with es.Manager(
        replica_group_id=rank, replica_groups=2, group_rank=0, group_size=1, **place
    ) as manager:
        strategy = EverstepStrategy(rank, manager)
        LOOPS[loop](strategy)
        return Outcome(strategy.results(), strategy.buffers())


def _packed(outcome: Outcome) -> bytes:
    file = io.BytesIO()
    torch.save(tuple(outcome), file)
    return file.getvalue()


class Pair:
    """`with Pair(folder) as pair`."""

    def __init__(self, folder: Path) -> None:
        self._stack = contextlib.ExitStack()
        self._meeting = str(folder / "meeting")
        self._jobs = itertools.count()

    def __enter__(self) -> "Pair":
        # for the children: torch's own warnings
        os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
        self._lighthouse = self._stack.enter_context(Lighthouse.in_thread(PATIENT)).address
        self._workers = [
            self._stack.enter_context(Forked(serve, rank, self._meeting)) for rank in range(2)
        ]
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def under_ddp(self, loop: str) -> list[Outcome]:
        """What each rank has in the end."""
        for worker in self._workers:
            worker.pipe.send((loop, None))
        return _results(self._workers)

    def under_everstep(self, loop: str) -> list[Outcome]:
        """What each group has in the end."""
        place = {"lighthouse": self._lighthouse, "job_id": f"loop {next(self._jobs)}"}
        for worker in self._workers:
            worker.pipe.send((loop, place))
        return _results(self._workers)


def _results(workers: Sequence[Forked]) -> list[Outcome]:
    # Every answer is read before one is judged, or the next loop would get it.
    answers = [worker.hear() for worker in workers]
    for answer in answers:
        assert isinstance(answer, bytes), answer
    return [Outcome(*torch.load(io.BytesIO(answer))) for answer in answers]
