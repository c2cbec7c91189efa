"""Describes the loops that a script may use, such as `manager.steps()` or a sampler's batches.

Each of these iterators reports a `Start` to the worker's LoopMachine before it yields. The machine
decides whether that is a *boundary*: a place where a restarted group can join, or a resume begin.
"""

import dataclasses
from typing import NamedTuple


@dataclasses.dataclass(frozen=True, eq=False)
class LoopKind:
    """One way to iterate. An epoch and its batches are two kinds of the same `family`."""

    # Checkpoints store this name.
    family: str
    # If loops are nested, only the family with the highest precedence has boundaries.
    precedence: int
    # An iteration may take hours, so a stop does not wait for its end.
    is_epoch: bool = False
    # The start of an iteration may be reported several times, as a loader with workers does.
    repeats_starts: bool = False


# The script has none of our loops, so the worker guesses its boundaries from calls such as
# `zero_grad()` and the forward pass.
NO_LOOP = LoopKind("", 0)
# `sampler.epochs()`, and the first batch of each step from a sampler, a ShardedLoader or a trainer.
SAMPLER_EPOCHS = LoopKind("draws", 1, is_epoch=True, repeats_starts=True)
DRAWS = LoopKind("draws", 1, repeats_starts=True)
# `manager.steps()` in a `with es.Manager()` block, which yields the job's step.
STEPS = LoopKind("steps", 2)


class Start(NamedTuple):
    """An iterator's report that it is about to yield."""

    kind: LoopKind
    # The step or the epoch. A batch has the number of its epoch.
    number: int = 0
    # This is 1 for a batch within a sampler's `epochs()`, which orders it after its epoch's start.
    call: int = 0
    # The name of the sampler whose `epochs()` counts `number`, or of the ShardedLoader.
    sampler: str = ""
