"""Injects the fault "bad-sample" into a worker with in-memory checkpoints.

The observer uses this. A `session` is a MemorySession, and `holes` identify a step's data.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from everstep.commands.fault_injection.comparison import records
from everstep.commands.fault_injection.comparison.records import BadBatch, Place
from everstep.core.memory.bad_data import Suspect
from everstep.core.memory.skips import Activity, StepData

_ERROR = "this bad sample is an injected fault"


def raise_for_bad_data(folder: Path, session: Any, due_number: int | None) -> None:
    """Call this before an optimizer step. Raise if its data is bad, or becomes so for a due fault."""
    holes = session.stage.skips.holes_of_step()
    if not holes:
        return
    place = Place(session.stage.options.name, session.step + 1)
    known = records.bad_batches(records.read(folder))
    bad = next((it for it in known if (it.place.stage, it.holes) == (place.stage, holes)), None)
    if bad is None and due_number is not None:
        bad = BadBatch(due_number, place, holes)
        records.append(folder, records.FaultDue(due_number, place))
    if bad is not None:
        records.append(folder, bad)
        raise ValueError(_ERROR)


def skip_from_start(stage: Any, batches: Iterable[BadBatch]) -> None:
    """Have a new stage skip this data, as if that had failed twice."""
    proven = tuple(
        Suspect(StepData((), Activity.TRAINING, it.place.step, it.holes), 0, _ERROR, _ERROR)
        for it in batches
        if it.place.stage == stage.options.name
    )
    stage.skips.known = replace(stage.skips.known, proven=proven)
