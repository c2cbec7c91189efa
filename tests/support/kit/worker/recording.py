"""What a training process records of itself for tests/replica_groups/checkers.

That is every draw before it counts, and every step as it ended.
"""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import xxhash

import everstep as es
from everstep.core.types import Lineage, LineageEntry
from everstep.replica_groups.engine.reductions.header import Contribution

Record = dict[str, Any]


class HistoryFile:
    """JSON lines. Each is handed to the kernel as a whole, so that a SIGKILL takes none back."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def write(self, record: Record) -> None:
        os.write(self._fd, json.dumps(record).encode() + b"\n")

    def close(self) -> None:
        os.close(self._fd)


class RecordingSampler(es.DistributedSampler):
    """Tells what it drew when the step's first reduction is about to carry it to the others, and not later."""

    def __init__(
        self,
        manager: es.Manager,
        dataset: Any,
        *,
        batch_size: int,
        report: Callable[[Record], None],
    ) -> None:
        super().__init__(manager, dataset, batch_size=batch_size)
        self._report = report

    def positions(self) -> list[int]:
        """In the endless line of epochs, of what the step under way holds so far."""
        return [position for block in self._blocks.used for position in block]

    def contribution(self) -> Contribution:
        contribution = super().contribution()
        stepper = self._engine._participant.session.stepper
        runtime = self._engine._participant.session.runtime
        batch = stepper._begun.attempt_id if stepper._begun is not None else None
        with runtime.changed:
            member, evictions = str(runtime.replica.member), runtime.replica.evictions
        # else it is nobody's: that member is out already
        if batch is not None and batch.evictions == evictions:
            positions = self.positions()
            draw = {
                "event": "draw",
                "member": member,
                "step": batch.step + 1,
                "attempt": batch.attempt,
                "is_catching_up": self._engine._participant.is_catching_up,
            }
            draw |= {
                "positions": positions,
                "ids": [self._order.index(position) for position in positions],
            }
            sent = self._engine.pass_watch.with_fingerprint(contribution)
            self._report(draw | {"columns": list(sent.columns)})
        return contribution


class Commits:
    """What the step at hand comes to if it commits: the lineage's entry, and the lineage with it."""

    def __init__(self, manager: es.Manager) -> None:
        self._engine = manager._engine
        self._tag: LineageEntry | None = None
        self._units: list[str] = []
        self._lineage: Lineage | None = None

    def note(self) -> None:
        """When the vote is cast: what it is about is fixed then."""
        runtime = self._engine.participant.session.runtime
        stepper = self._engine.participant.session.stepper
        self._units = [str(unit.issued_in) for unit in stepper._reduction_log.needed_units]
        with runtime.changed:
            self._tag, lineage = runtime.replica.tag, runtime.replica.lineage
        self._lineage = (
            lineage.extended(self._tag) if lineage is not None and self._tag is not None else None
        )

    def record(self, step: int) -> Record:
        """After that step has committed: what this member holds now, unless it was evicted a moment ago."""
        runtime = self._engine.participant.session.runtime
        with runtime.changed:
            lineage, member = runtime.replica.lineage, str(runtime.replica.member)
        if lineage is None or lineage.step != step:
            lineage = self._lineage
        return {
            "lineage": lineage_text(lineage) if lineage is not None else "",
            "member": member,
            "units": self._units,
            "entry": entry_record(self._tag) if self._tag is not None else None,
        }


def entry_record(entry: LineageEntry) -> Record:
    names = {"step": entry.step, "attempt": entry.attempt, "quorum": str(entry.quorum_id)}
    return {**names, "contributors": entry.contributors, "samples": entry.samples.hex()}


def lineage_text(lineage: Lineage) -> str:
    """With the whole digest."""
    return f"{lineage.history}:{lineage.step}:{lineage.digest.hex()}"


def digest_of(net: torch.nn.Module, optimizer: torch.optim.Optimizer) -> str:
    """Of parameters, gradients and the optimizer's state, all bits. Buffers are each group's own."""
    digest = xxhash.xxh3_64()
    parameters = list(net.parameters())
    momenta = [
        optimizer.state[p].get("momentum_buffer") for p in parameters if p in optimizer.state
    ]
    gradients = [p.grad for p in parameters]
    for tensor in [*(p.detach() for p in parameters), *gradients, *momenta]:
        if tensor is not None:
            digest.update(tensor.numpy().tobytes())
    return digest.hexdigest()
