"""Tracks which samples have been trained on, and divides the rest among the replica groups.

`es.DistributedSampler` keeps this in each worker. A *position* is an index into the job's order of
samples, and a *slot* is a group's index in the order in which batches are assigned.

A step cuts the uncommitted positions into blocks, and deals them out round-robin. So a member's
j-th batch is block `j * slots + slot`. With three members and two batches each:

    block    0  1  2  3  4  5
    slot     0  1  2  0  1  2

If the member in slot 1 dies, blocks 0, 2, 3 and 5 commit. The positions of blocks 1 and 4 become
holes, which the next step draws first. So the stream depends on nothing but what was committed.
"""

import bisect
from collections.abc import Collection, Iterable, Sequence


class SampleStream:
    """The positions before `cursor` are committed or skipped, except for `holes` and `aside`."""

    def __init__(self) -> None:
        self.cursor = 0
        # Both lists are ascending. Nobody draws the positions in `aside`: their batch may have
        # killed a group, and its retry is postponed.
        self.holes: list[int] = []
        self.aside: list[int] = []

    @property
    def first_uncommitted(self) -> int:
        """The next position to be drawn. Positions that are set aside do not count."""
        return self.holes[0] if self.holes else self.cursor

    def block(self, number: int, batch_size: int) -> list[int]:
        """Return the positions in this block of the step at hand."""
        start = number * batch_size
        end = start + batch_size
        # `start` and `end` index the uncommitted positions: the holes, then all from `cursor` on.
        # With the holes [4, 5], the cursor at 10 and batches of 4, block 0 is [4, 5, 10, 11].
        hole_count = len(self.holes)
        positions = self.holes[start:end]
        positions += range(
            self.cursor + max(0, start - hole_count), self.cursor + max(0, end - hole_count)
        )
        return positions

    def commit(self, numbers: Iterable[int], batch_size: int) -> None:
        """Commit these blocks of the step. The positions of blocks between them become holes."""
        blocks = sorted(numbers)
        if not blocks:
            return
        if blocks == list(range(len(blocks))):
            # Nearly all steps leave no gap, and need not look at single positions.
            size = len(blocks) * batch_size
            self.cursor += max(0, size - len(self.holes))
            self.holes = self.holes[size:]
            return
        taken: set[int] = set()
        for number in blocks:
            taken.update(self.block(number, batch_size))
        self._take_out(taken)

    def _take_out(self, taken: Collection[int]) -> None:
        """Keep these positions from being drawn. Others that the cursor passes become holes."""
        new_cursor = max(self.cursor, max(taken, default=-1) + 1)
        candidates = [*self.holes, *range(self.cursor, new_cursor)]
        self.holes = [position for position in candidates if position not in taken]
        self.cursor = new_cursor

    def place_of(self, position: int) -> int | None:
        """Return how many positions are drawn before this one, or None if it is not to be drawn."""
        if position >= self.cursor:
            return len(self.holes) + position - self.cursor
        place = bisect.bisect_left(self.holes, position)
        return place if self.holes[place : place + 1] == [position] else None

    def is_pending(self, position: int) -> bool:
        """Return whether the position is neither committed nor skipped."""
        return self.place_of(position) is not None or position in self.aside

    def skip(self, positions: set[int]) -> None:
        self._take_out(positions)
        self.aside = [position for position in self.aside if position not in positions]

    def set_aside(self, positions: set[int]) -> None:
        """Keep exactly these positions from being drawn. Those set aside before become holes."""
        self.holes = sorted([*self.holes, *self.aside])
        self.aside = sorted(it for it in positions if self.place_of(it) is not None)
        self._take_out(positions)

    def skip_to(self, position: int) -> None:
        """Skip the uncommitted positions before `position`, except those that are set aside."""
        self.holes = [hole for hole in self.holes if hole >= position]
        self.cursor = max(self.cursor, position)


def slots_of(last_contributors: Sequence[str], members: Sequence[str]) -> list[str]:
    """Return the member of each slot: the last step's contributors in order, then new members.

    A contributor keeps its slot even if it has died since the last committed step, because members
    learn of a death at different times. Suppose that A, B and C have the slots 0, 1 and 2, and A
    dies. If the slots moved up, C would take slot 1 as soon as it knew. B may not know yet, and
    would draw the same samples.
    """
    known = set(last_contributors)
    return [*last_contributors, *(member for member in members if member not in known)]
