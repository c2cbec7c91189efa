"""The files through which `everstep campaign` talks to a job without replica groups.

The campaign writes `Orders` before a run. The observer in each worker appends `Record`s.
"""

from collections.abc import Iterable
from pathlib import Path

import msgspec

from everstep.core.memory.skips import Hole

ORDERS = "orders.json"
RECORDS = "records.jsonl"
# Rank 0 appends one byte to this file for each step.
STEPS = "steps"


class Place(msgspec.Struct, frozen=True):
    """A step of the script."""

    # This is the checkpointer's name. Without a checkpointer it is None, and `step` counts the
    # steps of all attempts, since only the script knows where it resumes.
    stage: str | None
    step: int

    def __str__(self) -> str:
        return f"step {self.step:,}" + (f" of {self.stage}" if self.stage else "")


class Fault(msgspec.Struct, frozen=True):
    """A fault that is due at this place, or as soon after it as there is a checkpoint."""

    kind: str
    place: Place


class BadBatch(msgspec.Struct, frozen=True, tag=True):
    """Rank 0 raises for the fault of this number, since the step at `place` has this data."""

    number: int
    place: Place
    holes: tuple[Hole, ...]


class Orders(msgspec.Struct, frozen=True, kw_only=True):
    """What the observers of one run are to do."""

    faults: tuple[Fault, ...] = ()
    # A run without faults leaves this data out.
    skipped: tuple[BadBatch, ...] = ()
    # The interval for each checkpointer, unless the script has given one.
    every_steps: dict[str, int] = {}
    # Change the last bit of the gradients, as another order of their sum would.
    varies_rounding: bool = False
    # For each writable directory, where the files appear that the script writes to it.
    written_to: dict[str, str] = {}


class HasManager(msgspec.Struct, frozen=True, tag=True):
    """The script is written for replica groups."""


class ReadOnly(msgspec.Struct, frozen=True, tag=True):
    """A process has tried to write to this directory, which is read-only in this run."""

    directory: str


class Began(msgspec.Struct, frozen=True, tag=True):
    """A rank has begun to train."""

    rank: int
    pid: int
    place: Place
    # Whether its MemoryCheckpointer has restored a checkpoint, and whether it has a `directory`.
    has_resumed: bool = False
    has_directory: bool = False
    max_skips: int = 0


class Ended(msgspec.Struct, frozen=True, tag=True):
    """Rank 0 has left its loop."""

    place: Place
    # The data that the training has skipped.
    skipped: tuple[tuple[Hole, ...], ...] = ()


class Saved(msgspec.Struct, frozen=True, tag=True):
    """The script has written a checkpoint of its own."""

    place: Place


class FaultDue(msgspec.Struct, frozen=True, tag=True):
    """Rank 0 waits here until the campaign has injected the fault of this number."""

    number: int
    place: Place


Record = HasManager | ReadOnly | Began | Ended | Saved | FaultDue | BadBatch
_DECODER = msgspec.json.Decoder(Record)


def append(folder: Path, record: Record) -> None:
    with (folder / RECORDS).open("ab") as file:
        file.write(msgspec.json.encode(record) + b"\n")


def read(folder: Path) -> list[Record]:
    complete_lines, _, _ = (folder / RECORDS).read_bytes().rpartition(b"\n")
    return _DECODER.decode_lines(complete_lines)


def bad_batches(records: Iterable[Record]) -> tuple[BadBatch, ...]:
    """Return one record for each fault, which has one for each attempt that it has ended."""
    return tuple({it.number: it for it in records if isinstance(it, BadBatch)}.values())


def injected_marker(folder: Path, number: int) -> Path:
    return folder / f"injected-{number}"
