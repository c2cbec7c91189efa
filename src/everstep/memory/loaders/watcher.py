"""What a reader needs in order to leave out the batches that are skipped (memory/skipping/)."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from everstep.core.memory.skips import Activity


class Layout(NamedTuple):
    """Where the batches of one pass lie among the loader's positions (core/memory/skips.py)."""

    # The position of batch 0, and the number of positions in a batch.
    origin: int = 0
    width: int = 1
    # The indices of the batches that are skipped.
    holes: Sequence[range] = ()

    def position(self, index: int) -> int:
        return self.origin + index * self.width

    def is_in_hole(self, index: int) -> bool:
        return bool(self.holes) and any(index in it for it in self.holes)

    def count_in_holes(self, start: int, stop: int) -> int:
        return sum(len(range(max(it.start, start), min(it.stop, stop))) for it in self.holes)


class Watcher(Protocol):
    """Numbers the samples of all passes through one loader, and knows the holes among them."""

    # The position of the batch that the script gets next.
    next_position: int

    @property
    def finds_dead_workers(self) -> bool:
        """Whether the reader is to find out which batch has crashed one of the loader's workers."""

    def begin_pass(self, shift: int) -> int:
        """Return the offset of a new pass, whose first batch comes after `shift` samples."""

    def holes_in(self, origin: int, width: int) -> list[range]:
        """Return the indices of the skipped batches as disjoint ranges, for a pass of this layout."""

    def note_load(self, layout: Layout, index: int, indices: Any, activity: Activity) -> None:
        """Note that this batch is about to be loaded, or has failed in a worker."""
