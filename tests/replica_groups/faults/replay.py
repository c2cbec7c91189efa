"""The reference run: trains what a recorded job committed once more, without any fault, and notes what it came to.

    python -m tests.replica_groups.faults.replay FOLDER

Each step is made by as many processes as the quorum that made its first result had members, in the same rank order.
Each computes on the samples that its counterpart drew, through the product's own buckets, step journal and collectives.
There is no lighthouse, no vote, no failure and no recovery of state. Writes FOLDER/replay.jsonl for ../checkers.
"""

import dataclasses
import itertools
import os
import sys
import time
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import default_collate

import everstep as es
from everstep.core.types import (
    Lineage,
    LineageEntry,
    Member,
    MemberId,
    Quorum,
    QuorumId,
    initial_lineage,
)
from everstep.replica_groups.collectives.gloo import GlooProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp, nothing
from everstep.replica_groups.collectives.store import HostedStore
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.reductions.buckets import GradientReduction
from everstep.replica_groups.engine.reductions.header import Contribution, StepHeader
from everstep.replica_groups.engine.reductions.reduction_log import (
    Reduction,
    ReductionLog,
    TensorReduction,
)
from everstep.settings.config import JoinMode
from tests.replica_groups.checkers.history import (
    History,
    Record,
    draws_of,
    entries_of,
    entry_of,
    load,
    members_of,
)
from tests.support.kit.forks import forks
from tests.support.kit.worker.recording import HistoryFile, digest_of, lineage_text
from tests.support.kit.worker.scripts import Plan
from tests.support.kit.worker.task import (
    LEARNING_RATE,
    MOMENTUM,
    clip,
    loss_of,
    make_dataset,
    make_net,
)

HOST = "127.0.0.1"
END_TIMEOUT_S = 600.0


@dataclasses.dataclass(frozen=True)
class Step:
    """A committed step: the quorum that made its first result, and what its members drew, in rank order.

    `units`: the quorum that made each result. One died in between, where they differ.
    """

    entry: LineageEntry
    quorum: Quorum
    units: list[Quorum]
    draws: list[Record]


@dataclasses.dataclass(frozen=True)
class Course:
    """Everything that a job committed, from the initial donor's weights on."""

    history: str
    seed: int
    steps: list[Step]


def read_course(folder: Path) -> Course:
    """Raises StopIteration or KeyError where the recorded histories do not hold what they must."""
    histories = [
        load(path) for path in sorted((folder / "histories").glob("*.jsonl")) if path.stat().st_size
    ]
    members, draws = members_of(histories), draws_of(histories)
    units = {
        record["step"]: record["units"] for history in histories for record in history.committed
    }

    def quorum_of(name: str) -> Quorum:
        return Quorum(
            QuorumId(*map(int, name.split("."))),
            tuple(Member(_member_id(m)) for m in members[name]),
        )

    steps = []
    for record in entries_of(histories).values():
        entry, quorum = entry_of(record), quorum_of(record["quorum"])
        drawn = [draws[name, entry.step, entry.attempt] for name in members[record["quorum"]]]
        steps.append(Step(entry, quorum, list(map(quorum_of, units[entry.step])), drawn))
    first = next(record for history in histories for record in history.committed)
    return Course(first["lineage"].partition(":")[0], _initial_donors_seed(histories), steps)


def _member_id(name: str) -> MemberId:
    replica_id, _, incarnation = name.rpartition("#")
    return MemberId(replica_id, int(incarnation))


def _initial_donors_seed(histories: list[History]) -> int:
    """The initial donor is the one of the first quorum that took over nobody's state."""
    for history in histories:
        logs = [line for line in history.logs if line.startswith(("settled", "recovered"))]
        if history.committed and history.committed[0]["step"] == 1 and "state_from" not in logs[0]:
            return int(history.of("start")[0]["net_seed"])
    raise AssertionError("no history of the initial donor")


class InOrderOf:
    """The group of a step's first quorum, for a result that a later one made: there another member may come first."""

    def __init__(self, group: ProcessGroupWithVotes, first: int) -> None:
        self.allreduce = group.allreduce
        self.rank = (group.rank - first) % group.size


class Conductor(Engine):
    """Stands where the Manager's engine stands, and lets every reduction through: nothing fails here."""

    def __init__(self, group: ProcessGroupWithVotes) -> None:
        super().__init__(
            {},
            compare_within=0,
            on_difference="stop",
            init_sync=False,
            host=None,
            drain_on_sigterm=False,
            join_mode=JoinMode.WAIT,
            max_skips=0,
        )
        # There is no job to join. Whether all draw the same batches is asked in the job itself.
        self.participant.num_participants = lambda: 1
        self.api = EngineApi(self)
        self.api.forward_begins = self.api.note_forward = lambda *_, **__: None
        self._group = group
        self._reduction_log = ReductionLog()
        self._header: StepHeader | None = None
        self._step: Step | None = None

    def begin(self, step: Step) -> None:
        self._step = step
        self._header = None

    def reduce(self, reduction: Reduction) -> None:
        assert self._step is not None
        if self._header is None:
            self._header = StepHeader(Contribution(*self._step.draws[self._group.rank]["columns"]))
            if not (isinstance(reduction, GradientReduction) and reduction.carry(self._header)):
                self._reduction_log.append(self._header)
        self._reduction_log.append(reduction)
        unit = self._step.units[len(self._reduction_log.units) - 1]
        group: Any = InOrderOf(self._group, self._step.quorum.member_ids.index(unit.member_ids[0]))
        self._reduction_log.issue_pending(group, unit)

    def complete_reductions(self) -> None:
        self._reduction_log.close(is_awaited=True)
        while not self._reduction_log.is_given:
            self._reduction_log.wait_next(confirm=nothing)
            self._reduction_log.hand_over(self._reduction_log.given + 1)

    def end_step(self) -> LineageEntry:
        """What the lineage says of this step, by what was reduced here."""
        assert self._step is not None
        if len(self._reduction_log.units) < len(self._step.units):
            # This stands for the buffers, on which no weight depends.
            self.reduce(TensorReduction(torch.zeros(1), ReduceOp.SUM, is_average=False))
            self.complete_reductions()
        assert self._header is not None
        recorded = self._step.entry
        entry = LineageEntry(
            step=recorded.step,
            attempt=recorded.attempt,
            quorum_id=recorded.quorum_id,
            contributors=len(self._header.contributions),
            samples=self._header.digest(self._reduction_log.made_by()),
        )
        self.modules.step_decided(keeps_buffers=True)
        self._reduction_log.clear()
        return entry


class Rank:
    """One process of the reference run. It takes part in the quorums that have a member of its rank."""

    def __init__(self, rank: int, course: Course, plan: Plan) -> None:
        self._rank = rank
        self._course = course
        self._net = make_net(plan.width, True, course.seed)
        self._optimizer = torch.optim.SGD(
            self._net.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM
        )
        self._dataset = make_dataset()
        self._is_current = True
        self._lineage: Lineage = initial_lineage(course.history)

    def run(self, store: str, output: HistoryFile | None) -> None:
        group = ProcessGroupWithVotes(GlooProcessGroup(bind_host=HOST, threads=2))
        with group:
            conductor = Conductor(group)
            manager = es.Manager()
            manager._api = conductor.api
            model = es.DistributedDataParallel(manager, self._net, broadcast_buffers=False)
            for quorum, steps in itertools.groupby(
                self._course.steps, key=lambda step: step.quorum
            ):
                if self._rank >= len(quorum.members):
                    self._is_current = False
                    continue
                self._enter(group, quorum, store)
                for step in steps:
                    record = self._make(step, conductor, model)
                    if output is not None:
                        output.write(record)

    def _enter(self, group: ProcessGroupWithVotes, quorum: Quorum, store: str) -> None:
        size = len(quorum.members)
        group.configure(Membership(quorum_id=quorum.id, rank=self._rank, size=size, store=store))
        if quorum != self._course.steps[0].quorum:
            tensors = self._state()
            rows = group.allgather(
                torch.cat([tensor.reshape(-1).view(torch.uint8) for tensor in tensors])
            )
            if not self._is_current:
                for tensor, part in zip(
                    tensors, torch.split(rows[0], [t.nbytes for t in tensors]), strict=True
                ):
                    tensor.copy_(part.clone().view(tensor.dtype).view(tensor.shape))
        self._is_current = True
        group.release_previous()

    def _state(self) -> list[torch.Tensor]:
        parameters = list(self._net.parameters())
        for parameter in parameters:
            self._optimizer.state[parameter].setdefault(
                "momentum_buffer", torch.zeros_like(parameter)
            )
        momenta = [self._optimizer.state[parameter]["momentum_buffer"] for parameter in parameters]
        return [tensor.detach() for tensor in [*self._net.state_dict().values(), *momenta]]

    def _make(self, step: Step, conductor: Conductor, model: es.DistributedDataParallel) -> Record:
        conductor.begin(step)
        self._optimizer.zero_grad()
        x, y, _ = default_collate([self._dataset[i] for i in step.draws[self._rank]["ids"]])
        loss = loss_of(model, x, y)
        loss.backward()  # type: ignore[no-untyped-call]
        mean = loss.detach().clone()
        conductor.reduce(TensorReduction(mean, ReduceOp.SUM, is_average=True))
        conductor.complete_reductions()
        entry = conductor.end_step()
        clip(self._net)
        self._optimizer.step()
        record = {
            "step": entry.step,
            "digest": digest_of(self._net, self._optimizer),
            "loss": mean.item(),
        }
        if self._rank == 0:  # which has a part in every quorum
            self._lineage = self._lineage.extended(entry)
            record["lineage"] = lineage_text(self._lineage)
        return record


def run_rank(rank: int, folder: Path, store: str) -> None:
    """A process's whole life."""
    torch.set_num_threads(1)
    course = read_course(folder)
    output = HistoryFile(folder / "replay.jsonl") if rank == 0 else None
    Rank(rank, course, Plan(group=0, groups=1, lighthouse="")).run(store, output)


def replay(folder: Path) -> int:
    """Returns how many steps were replayed."""
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    steps = read_course(folder).steps
    (folder / "replay.jsonl").unlink(missing_ok=True)
    with HostedStore(HOST) as store:
        ranks = range(max(len(step.quorum.members) for step in steps))
        processes = [
            forks.Process(target=run_rank, args=(rank, folder, store.address)) for rank in ranks
        ]
        try:
            for process in processes:
                process.start()
            deadline = time.monotonic() + END_TIMEOUT_S
            while all(p.exitcode in (None, 0) for p in processes) and time.monotonic() < deadline:
                alive = [process.sentinel for process in processes if process.exitcode is None]
                if not alive:
                    break
                wait(alive, deadline - time.monotonic())
        finally:
            for process in processes:
                process.kill()
                process.join()
    assert [process.exitcode for process in processes] == [0] * len(processes), (
        "the reference run failed"
    )
    return len(steps)


if __name__ == "__main__":
    print(f"{replay(Path(sys.argv[1]))} steps replayed")
