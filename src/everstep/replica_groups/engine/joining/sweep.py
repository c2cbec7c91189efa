"""Keeps the progress of a sweep, and decides whether another one follows.

In a *sweep*, a group that is catching up goes through its large tensors once, and replaces the
chunks that differ from its donor's. That may take several steps, with one fetch in each
(catching_up.py). A fetch records in its `Pieces` which chunks were equal, and which were fetched.
"""

import dataclasses
import math

from everstep.replica_groups.recovery.pieces import Pieces
from everstep.state.arrival import ChunkName

# Sweeps are repeated only while they make progress: the last one must have fetched more than one
# chunk, but less than this fraction of what the one before it fetched. After the last sweep, the
# members wait while the joiner fetches what still differs (state_check.py).
SWEEP_SHRINK_FACTOR = 0.75
# A sweep is abandoned if no chunk arrives or is found equal in this many steps in a row.
IDLE_STEPS_MAX = 10


@dataclasses.dataclass
class Sweep:
    """One pass over the large tensors."""

    # How many chunks the previous sweep has fetched.
    fetched_before: float = math.inf
    # The chunks that this sweep has found equal to the donor's, and those that it has replaced.
    equal: set[ChunkName] = dataclasses.field(default_factory=set)
    fetched: set[ChunkName] = dataclasses.field(default_factory=set)
    # The number of steps in a row in which no chunk has arrived or was found equal.
    idle_steps: int = 0

    def remaining_chunks(self, pieces: Pieces) -> list[int]:
        done = self.equal | self.fetched
        return [index for index in pieces.bulk_in_order() if pieces.name_of(index) not in done]

    def record(self, pieces: Pieces) -> None:
        """Add the chunks of one step's fetch, which has stopped."""
        # Not every fetched chunk counts as done. It may be unchecked. Or a weight's chunk may have
        # arrived without its optimizer state, so that the next update makes it wrong again.
        done = pieces.fetched_that_count_as_done() if pieces.fetched else set()
        self.fetched.update(map(pieces.name_of, done))
        self.equal.update(map(pieces.name_of, pieces.equal))
        self.idle_steps = 0 if pieces.equal or done else self.idle_steps + 1

    @property
    def is_stalled(self) -> bool:
        return self.idle_steps >= IDLE_STEPS_MAX

    def successor(self) -> Sweep | None:
        """Return the sweep that follows this completed one, or None if another would not pay."""
        fetched = len(self.fetched)
        is_shrinking = 1 < fetched < SWEEP_SHRINK_FACTOR * self.fetched_before
        return Sweep(fetched_before=fetched) if is_shrinking else None
