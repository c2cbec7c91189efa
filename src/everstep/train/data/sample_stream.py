"""Tracks which samples have been trained on, and divides the rest among the replica groups.

A step cuts the uncommitted positions into blocks, and deals them out round-robin. So a member's
j-th batch is block `j * slots + slot`. With three members and two batches each:

    block    0  1  2  3  4  5
    slot     0  1  2  0  1  2

If the member in slot 1 dies, blocks 0, 2, 3 and 5 commit. The positions of blocks 1 and 4 become
holes, which the next step draws first. So the stream depends on nothing but what was committed.
"""

from collections.abc import Iterable, Sequence

from everstep.engine.reductions.header import Contributions


class SampleStream:
    """The positions before `cursor` are committed, except for `holes`, which are ascending."""

    def __init__(self) -> None:
        self.cursor = 0
        self.holes: list[int] = []

    @property
    def first_uncommitted(self) -> int:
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
        new_cursor = max(self.cursor, max(taken) + 1)
        candidates = [*self.holes, *range(self.cursor, new_cursor)]
        self.holes = [position for position in candidates if position not in taken]
        self.cursor = new_cursor

    def skip_to(self, position: int) -> None:
        """Skip all uncommitted positions before `position`, so that they are never drawn."""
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


def find_overlap(contributions: Contributions) -> str:
    """Return why the samples of these contributions may overlap, or "" if they do not."""
    # Each member reports its own `slot`, and how many `slots` it has counted. That count is 0 if
    # the member uses none of Everstep's samplers.
    drawing = [contribution for contribution in contributions.values() if contribution.slots]
    disagree_on_slots = len({contribution.slots for contribution in drawing}) > 1
    share_a_slot = len({contribution.slot for contribution in drawing}) < len(drawing)
    if disagree_on_slots or share_a_slot:
        return "members drew overlapping samples while the quorum changed; they draw again"
    return ""
