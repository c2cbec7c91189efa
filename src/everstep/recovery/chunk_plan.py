"""Assigns the chunks of a state to the donors that have it. It only decides: no clock, no sockets, no lock.

Every donor offers the same state, but some bytes may differ: each has its own random number generators, for example.
So one of them, the primary, defines the state. A chunk from another donor, or one that the joiner already had, counts
when the primary has the same digest for it; else it is fetched again.

    free ──claim──> claimed ──landed, from the primary──────────────────────> done
     ^                 │ └────landed, from another──> unchecked ──the same──> done
     └──given back─────┘                                  └──other──> from the primary only
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

RUN_CHUNKS_MAX = 16  # that one request asks for
SLOW_RATIO = 2.0  # as long as an idle donor would need
SLOW_S = 1.0  # and by how much at least: any donor may stand still for a moment


class Work(NamedTuple):
    """The next request to a donor: chunks, or only their digests."""

    chunks: range
    is_check: bool


NOTHING = Work(range(0), is_check=False)


@dataclass
class _Donor:
    work: Work = NOTHING  # what is still to come, in order
    since: float = 0.0  # of the claim, or of its latest chunk
    chunk_s: float = 0.0  # that the latest one took

    def needed_s(self, now: float) -> float:
        """The least time that the rest of its work will take."""
        return len(self.work.chunks) * max(self.chunk_s, now - self.since)


class ChunkPlan:
    """The chunks and donors of one fetch, both by number. `held` are chunks that the joiner seems to have already."""

    def __init__(self, chunk_count: int, donor_count: int, held: Iterable[int] = ()) -> None:
        self.primary = -1  # until one is appointed
        # of what is there; None: not computed yet
        self.digests: dict[int, bytes | None] = dict.fromkeys(held)
        self._left = self._count = chunk_count
        self._free = deque(chunk for chunk in range(chunk_count) if chunk not in self.digests)
        self._unchecked: deque[int] = deque()
        self._of_primary: deque[int] = deque()  # another donor has these otherwise
        self._donors = [_Donor() for _ in range(donor_count)]

    @property
    def is_complete(self) -> bool:
        return self._left == 0

    def appoint(self, primary: int) -> None:
        """`primary` now defines the state. All chunks must be compared with it again."""
        self.primary, self._left = primary, self._count
        for donor in self._donors:
            if donor.work.is_check:
                donor.work = NOTHING
        self._unchecked = deque(sorted(self.digests))
        self._free = deque(sorted((*self._free, *self._of_primary)))
        self._of_primary.clear()

    def give_back(self, donor: int) -> None:
        """The donor's connection ended. Others may take the chunks that it had claimed."""
        chunks, is_check = self._donors[donor].work
        (self._unchecked if is_check else self._free).extendleft(reversed(chunks))
        self._donors[donor].work = NOTHING

    def claim(self, donor: int, now: float) -> Work | None:
        """The donor's next work; None if there is nothing at the moment."""
        is_primary, is_check = donor == self.primary, False
        if is_primary and self._of_primary:
            run = _take_run(self._of_primary, RUN_CHUNKS_MAX)
        elif (
            is_primary
            and self._unchecked
            and (len(self._unchecked) >= RUN_CHUNKS_MAX or not self._free)
        ):
            run, is_check = _take_run(self._unchecked, RUN_CHUNKS_MAX), True
        elif self._free:
            run = _take_run(
                self._free, min(RUN_CHUNKS_MAX, max(1, len(self._free) // (2 * len(self._donors))))
            )
        else:
            return None
        self._donors[donor].work, self._donors[donor].since = Work(run, is_check), now
        return self._donors[donor].work

    def landed(self, donor: int, chunk: int, digest: bytes, now: float) -> bool:
        """The chunk arrived as the donor has it. Returns whether it is done."""
        self._took(donor, chunk, now)
        self.digests[chunk] = digest
        if donor != self.primary:
            self._unchecked.append(chunk)
            return False
        self._left -= 1
        return True

    def damaged(self, donor: int, chunk: int, now: float) -> None:
        """The chunk arrived damaged: fetch it again."""
        self._took(donor, chunk, now)
        self._free.appendleft(chunk)

    def checked(self, donor: int, chunk: int, digest: bytes, truth: bytes, now: float) -> bool:
        """The chunk has `digest` here, and `donor` has `truth`. Returns whether it is done."""
        if not self._took(donor, chunk, now):  # another one is the primary meanwhile
            return False
        if digest == truth:
            self.digests[chunk] = digest
            self._left -= 1
            return True
        was_held = self.digests.pop(chunk) is None
        (self._free if was_held else self._of_primary).append(chunk)
        return False

    def slow_beside(self, donor: int, now: float) -> int | None:
        """A donor to give up, because the idle `donor` would fetch the rest of its chunks much sooner."""
        slowest = max(range(len(self._donors)), key=lambda other: self._donors[other].needed_s(now))
        it, own_s = self._donors[slowest], self._donors[donor].chunk_s or 1.0
        return (
            slowest
            if it.needed_s(now) > SLOW_RATIO * len(it.work.chunks) * own_s + SLOW_S
            else None
        )

    def _took(self, donor: int, chunk: int, now: float) -> bool:
        """Returns False if the chunk no longer belongs to this donor."""
        it = self._donors[donor]
        it.chunk_s, it.since = now - it.since, now
        if chunk not in it.work.chunks:
            return False
        it.work = Work(it.work.chunks[1:], it.work.is_check)
        return True


def _take_run(chunks: deque[int], most: int) -> range:
    """Remove and return the first number and those that directly follow it."""
    first = chunks.popleft()
    end = first + 1
    while chunks and chunks[0] == end and end - first < most:
        end = chunks.popleft() + 1
    return range(first, end)
