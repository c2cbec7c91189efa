"""Decides which donor a joiner asks for which chunks of a state. It uses no clock, I/O or lock.

A *joiner* is a replica group that enters the running job. It fetches the state in *chunks* from
several members, its *donors*. Their states may differ in some bytes: each donor has its own random
number generators, for example. So one donor, the *primary*, defines the state. A chunk from another
donor, or one that the joiner already *held*, needs a *check*: it is accepted only if the primary
has the same digest (checksum) for it. Otherwise it is fetched again. A chunk has these states:

    free ──claim──> claimed ──landed, from the primary──────────────────────> done
     ^                 │ └────landed, from another──> unchecked ──the same──> done
     └──given back─────┘                                  └──other──> from the primary only
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

# The maximum number of chunks in one request. They are consecutive: a *run*.
RUN_CHUNKS_MAX = 16
# A donor is slow if its remaining chunks take longer than SLOW_RATIO * t + SLOW_S, where t is the
# time that an idle donor would need for them. SLOW_S allows for brief stalls, which any donor has.
SLOW_RATIO = 2.0
SLOW_S = 1.0


class Work(NamedTuple):
    """The next request to a donor: chunks, or only their digests."""

    chunks: range
    is_check: bool


NOTHING = Work(range(0), is_check=False)


@dataclass
class _Donor:
    # These chunks are still to come from the donor, in order.
    work: Work = NOTHING
    claimed_at: float = 0.0
    # When the donor claimed its work, or delivered its latest chunk.
    since: float = 0.0
    # How long its latest chunk took.
    chunk_s: float = 0.0

    def needed_s(self, now: float) -> float:
        """Return the least time that the rest of the donor's work will take."""
        return len(self.work.chunks) * max(self.chunk_s, now - self.since)


class ChunkPlan:
    """The state of one fetch. Chunks and donors are identified by their numbers."""

    def __init__(
        self, wanted: int | Sequence[int], donor_count: int, held: Iterable[int] = ()
    ) -> None:
        """`wanted` lists the chunks in the order of fetching, or is a count to fetch them all.

        `held` lists the wanted chunks that the joiner seems to have already.
        """
        chunks = range(wanted) if isinstance(wanted, int) else wanted
        self._position = {chunk: position for position, chunk in enumerate(chunks)}
        # This is -1 until a primary is appointed.
        self.primary = -1
        # The digest of each chunk that the joiner has. A held chunk has None until it is checked.
        self.digests: dict[int, bytes | None] = dict.fromkeys(held)
        # `_left` counts the chunks that are not done yet.
        self._left = self._count = len(chunks)
        self._free = deque(chunk for chunk in chunks if chunk not in self.digests)
        self._unchecked: deque[int] = deque()
        # These chunks came from another donor and failed the check. Only the primary may send them.
        self._only_from_primary: deque[int] = deque()
        self._donors = [_Donor() for _ in range(donor_count)]

    @property
    def is_complete(self) -> bool:
        return self._left == 0

    def appoint(self, primary: int) -> None:
        """Let `primary` define the state from now on. All chunks must be compared with it again."""
        self.primary = primary
        self._left = self._count
        for donor in self._donors:
            if donor.work.is_check:
                donor.work = NOTHING
        self._unchecked = deque(sorted(self.digests))
        left = (*self._free, *self._only_from_primary)
        self._free = deque(sorted(left, key=self._position.__getitem__))
        self._only_from_primary.clear()

    def give_back(self, donor: int) -> None:
        """Let others take the chunks that the donor had claimed, since its connection has ended."""
        chunks, is_check = self._donors[donor].work
        queue = self._unchecked if is_check else self._free
        queue.extendleft(reversed(chunks))
        self._donors[donor].work = NOTHING

    def claim(self, donor: int, now: float) -> Work | None:
        """Return the donor's next work, or None if there is nothing for it at the moment."""
        is_primary = donor == self.primary
        # Checks wait until they fill a request, or until nothing is left to fetch.
        is_check_due = len(self._unchecked) >= RUN_CHUNKS_MAX or not self._free
        if is_primary and self._only_from_primary:
            work = Work(_take_run(self._only_from_primary, RUN_CHUNKS_MAX), is_check=False)
        elif is_primary and self._unchecked and is_check_due:
            work = Work(_take_run(self._unchecked, RUN_CHUNKS_MAX), is_check=True)
        elif self._free:
            # Runs get shorter towards the end, so that all donors finish at about the same time.
            half_share = len(self._free) // (2 * len(self._donors))
            most = min(RUN_CHUNKS_MAX, max(1, half_share))
            work = Work(_take_run(self._free, most), is_check=False)
        else:
            return None
        self._donors[donor].work = work
        self._donors[donor].claimed_at = now
        self._donors[donor].since = now
        return work

    def landed(self, donor: int, chunk: int, digest: bytes, now: float) -> bool:
        """Note that the chunk has arrived intact. Return False if it still needs a check."""
        self._took(donor, chunk, now)
        self.digests[chunk] = digest
        if donor != self.primary:
            self._unchecked.append(chunk)
            return False
        self._left -= 1
        return True

    def damaged(self, donor: int, chunk: int, now: float) -> None:
        """Note that the chunk has arrived damaged, so that it is fetched again."""
        self._took(donor, chunk, now)
        self._free.appendleft(chunk)

    def checked(self, donor: int, chunk: int, digest: bytes, truth: bytes, now: float) -> bool:
        """Compare our `digest` with `truth`, the primary's. Return whether the chunk is done."""
        # Another donor may have become the primary meanwhile.
        if not self._took(donor, chunk, now):
            return False
        if digest == truth:
            self.digests[chunk] = digest
            self._left -= 1
            return True
        # The chunk differs. If the joiner only held it, any donor may send it. If another donor
        # sent it, the donors differ in this chunk, and so it must come from the primary.
        was_held = self.digests.pop(chunk) is None
        queue = self._free if was_held else self._only_from_primary
        queue.append(chunk)
        return False

    def slow_beside(self, donor: int, now: float) -> int | None:
        """Return a donor whose chunks the idle `donor` would fetch much sooner, or None."""
        number = max(range(len(self._donors)), key=lambda other: self._donors[other].needed_s(now))
        slowest = self._donors[number]
        # Do not judge a request that has just begun. `needed_s` multiplies the current wait by the
        # number of remaining chunks, so a brief stall would make the donor look slow.
        if now - slowest.claimed_at < SLOW_S:
            return None
        # A donor that has sent nothing yet is assumed to need a second for each chunk.
        idle_chunk_s = self._donors[donor].chunk_s or 1.0
        limit_s = SLOW_RATIO * len(slowest.work.chunks) * idle_chunk_s + SLOW_S
        return number if slowest.needed_s(now) > limit_s else None

    def _took(self, donor: int, chunk: int, now: float) -> bool:
        """Remove the chunk from the donor's work. Return False if it was no longer part of it."""
        sender = self._donors[donor]
        sender.chunk_s = now - sender.since
        sender.since = now
        if chunk not in sender.work.chunks:
            return False
        sender.work = Work(sender.work.chunks[1:], sender.work.is_check)
        return True


def _take_run(chunks: deque[int], most: int) -> range:
    """Remove and return up to `most` consecutive chunk numbers from the front of the queue."""
    first = chunks.popleft()
    end = first + 1
    while chunks and chunks[0] == end and end - first < most:
        end = chunks.popleft() + 1
    return range(first, end)
