"""Decides which donor a joiner asks for which chunks of a state. It uses no clock, I/O or lock.

The donors' states may differ in some bytes: each donor has its own random number generators, for
example. So one donor, the *primary*, defines the state. A chunk from elsewhere is accepted only
after a *check*: its digest must equal the primary's. Otherwise it is fetched again. A chunk has
these states:

    free ──claim──> claimed ──landed, from the primary──────────────────────> done
     ^                 │ └────landed, from another──> unchecked ──matches───> done
     └──given back─────┘                                  └──differs──> from the primary only

A chunk *lands* when it arrives intact. A damaged one is free again. A chunk that the joiner already
held begins as unchecked, and becomes free if it differs.

A *group peer* is another rank of the joining group, which fetches some chunks and passes them on
(slices.py). Such a chunk waits for that group peer instead of being free. It lands as unchecked
too, unless the fetch skips those checks. It becomes free if the group peer cannot send it.
"""

from collections import defaultdict, deque
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

# The maximum number of chunks in one request. They are consecutive: a *run*.
RUN_CHUNKS_MAX = 16
# A donor is slow if its remaining chunks take longer than SLOW_RATIO * t + SLOW_S, where t is the
# time that an idle donor would need for them. SLOW_S allows for brief stalls, which any donor has.
SLOW_RATIO = 2.0
SLOW_S = 1.0
# A donor that has sent nothing yet is assumed to need this long for each chunk.
_ASSUMED_CHUNK_S = 1.0
_NO_PRIMARY = -1


class Work(NamedTuple):
    """The next request to a donor: chunks, or only their digests."""

    chunks: range
    # If True, the donor is the primary, and sends only the digests.
    is_check: bool


NOTHING = Work(range(0), is_check=False)


@dataclass
class _Donor:
    # These chunks are still to come from the donor, in order.
    work: Work = NOTHING
    claimed_at: float = 0.0
    # When the donor claimed its work, or delivered its latest chunk.
    progress_at: float = 0.0
    # How long its latest chunk took.
    chunk_s: float = 0.0

    def remaining_s(self, now: float) -> float:
        """Estimate how long the rest of the donor's work will take.

        Each chunk is assumed to take as long as the latest one did. If the current chunk has taken
        longer than that already, its time so far is used instead.
        """
        return len(self.work.chunks) * max(self.chunk_s, now - self.progress_at)


class ChunkPlan:
    """The state of one fetch. Chunks and donors are identified by their numbers."""

    def __init__(
        self,
        wanted: int | Sequence[int],
        donor_count: int,
        held: Iterable[int] = (),
        group_peer_of: Mapping[int, int] | None = None,
    ) -> None:
        """`wanted` lists the chunks in the order of fetching, or is a number n for `range(n)`.

        `held` lists the wanted chunks that the joiner seems to have already. `group_peer_of` has
        the chunks that are to come from a group peer.
        """
        chunks = range(wanted) if isinstance(wanted, int) else wanted
        self._position = {chunk: position for position, chunk in enumerate(chunks)}
        self.primary = _NO_PRIMARY
        # The digest of each chunk that the joiner has. A held chunk has None until it is checked.
        self.digests: dict[int, bytes | None] = dict.fromkeys(held)
        self._count = len(chunks)
        # The number of chunks that are not done yet.
        self._remaining = self._count
        self._free: deque[int] = deque()
        self._group_peer_of = dict(group_peer_of or {})
        # The chunks that each group peer has yet to send, and those that group peers have sent.
        self._due_from: defaultdict[int, deque[int]] = defaultdict(deque)
        self._unchecked_from_group_peers: deque[int] = deque()
        for chunk in chunks:
            if chunk not in self.digests:
                self._queue_for(chunk).append(chunk)
        # The joiner has these chunks, but has yet to compare their digests with the primary's.
        # The held chunks are added when a primary is appointed.
        self._unchecked: deque[int] = deque()
        # These chunks came from another donor and failed the check. Only the primary may send them.
        self._only_from_primary: deque[int] = deque()
        self._donors = [_Donor() for _ in range(donor_count)]

    @property
    def is_complete(self) -> bool:
        return self._remaining == 0

    def appoint(self, primary: int) -> None:
        """Let `primary` define the state from now on. All chunks must be compared with it again."""
        self.primary = primary
        self._remaining = self._count
        for donor in self._donors:
            if donor.work.is_check:
                donor.work = NOTHING
        self._unchecked = deque(sorted(self.digests))
        self._unchecked_from_group_peers.clear()
        unfetched = (*self._free, *self._only_from_primary)
        self._free = deque(sorted(unfetched, key=self._position.__getitem__))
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
        # Unchecked chunks are collected until they fill a request, or nothing is left to fetch.
        is_check_due = len(self._unchecked) >= RUN_CHUNKS_MAX or not self._free
        if is_primary and self._only_from_primary:
            work = Work(_take_run(self._only_from_primary, RUN_CHUNKS_MAX), is_check=False)
        elif is_primary and self._unchecked_from_group_peers:
            # These are checked at once, since a step's end may abort the fetch at any time.
            in_order = sorted(self._unchecked_from_group_peers, key=self._position.__getitem__)
            self._unchecked_from_group_peers = deque(in_order)
            work = Work(_take_run(self._unchecked_from_group_peers, RUN_CHUNKS_MAX), is_check=True)
        elif is_primary and self._unchecked and is_check_due:
            work = Work(_take_run(self._unchecked, RUN_CHUNKS_MAX), is_check=True)
        elif self._free:
            # A donor takes at most half of its share of the free chunks: with 40 free chunks and 4
            # donors, it takes 5. So runs get shorter, and all donors finish at about the same time.
            half_share = len(self._free) // (2 * len(self._donors))
            max_length = min(RUN_CHUNKS_MAX, max(1, half_share))
            work = Work(_take_run(self._free, max_length), is_check=False)
        else:
            return None
        self._donors[donor].work = work
        self._donors[donor].claimed_at = now
        self._donors[donor].progress_at = now
        return work

    def record_intact(self, donor: int, chunk: int, digest: bytes, now: float) -> bool:
        """Note that the chunk has arrived intact. Return True if it is done, False if unchecked."""
        self._finish_chunk(donor, chunk, now)
        self.digests[chunk] = digest
        if donor != self.primary:
            self._unchecked.append(chunk)
            return False
        self._remaining -= 1
        return True

    def record_damaged(self, donor: int, chunk: int, now: float) -> None:
        """Note that the chunk has arrived damaged, so that it is fetched again."""
        self._finish_chunk(donor, chunk, now)
        self._free.appendleft(chunk)

    def record_checked(
        self, donor: int, chunk: int, digest: bytes, primary_digest: bytes, now: float
    ) -> bool:
        """Compare our digest of the chunk with the primary's. Return whether the chunk is done."""
        # If another donor has become the primary since this check was requested, `appoint` has
        # cancelled the check. `primary_digest` is then the old primary's, and does not count.
        if not self._finish_chunk(donor, chunk, now):
            return False
        if digest == primary_digest:
            self.digests[chunk] = digest
            self._remaining -= 1
            return True
        # The chunk differs. If the joiner only held it, any donor may send it. If another donor
        # sent it, the donors differ in this chunk, and so it must come from the primary.
        was_held = self.digests.pop(chunk) is None
        queue = self._queue_for(chunk) if was_held else self._only_from_primary
        queue.append(chunk)
        return False

    def find_slow_donor(self, donor: int, now: float) -> int | None:
        """Return a donor whose chunks the idle `donor` would fetch much sooner, or None."""
        remaining_s = [each.remaining_s(now) for each in self._donors]
        slowest_index = remaining_s.index(max(remaining_s))
        slowest = self._donors[slowest_index]
        # Do not assess a request that has just begun. `remaining_s` multiplies the current wait by
        # the number of remaining chunks, so a brief stall would make the donor look slow.
        if now - slowest.claimed_at < SLOW_S:
            return None
        idle_chunk_s = self._donors[donor].chunk_s or _ASSUMED_CHUNK_S
        limit_s = SLOW_RATIO * len(slowest.work.chunks) * idle_chunk_s + SLOW_S
        return slowest_index if slowest.remaining_s(now) > limit_s else None

    @property
    def has_free_chunks(self) -> bool:
        return bool(self._free)

    def next_from(self, group_peer: int) -> int | None:
        """Return the chunk to ask this group peer for, or None if there is none at the moment."""
        return next(iter(self._due_from[group_peer]), None)

    def record_arrival_from(self, group_peer: int, digest: bytes, *, needs_check: bool) -> None:
        """Note that the chunk of `next_from` has arrived intact.

        With `needs_check` it is unchecked now, and otherwise done.
        """
        chunk = self._due_from[group_peer].popleft()
        self.digests[chunk] = digest
        if needs_check:
            self._unchecked_from_group_peers.append(chunk)
        else:
            self._remaining -= 1

    def limit_group_peer(self, group_peer: int, available: Container[int]) -> None:
        """Leave this group peer's chunks to the donors, except those `available` from it."""
        self._group_peer_of = {
            chunk: sender
            for chunk, sender in self._group_peer_of.items()
            if sender != group_peer or chunk in available
        }
        for chunk in self._due_from.pop(group_peer, ()):
            self._queue_for(chunk).append(chunk)
        self._free = deque(sorted(self._free, key=self._position.__getitem__))

    def _queue_for(self, chunk: int) -> deque[int]:
        """Return where a chunk waits that has to be fetched."""
        group_peer = self._group_peer_of.get(chunk)
        return self._free if group_peer is None else self._due_from[group_peer]

    def _finish_chunk(self, donor: int, chunk: int, now: float) -> bool:
        """Remove the chunk from the donor's work. Return False if it was no longer part of it."""
        sender = self._donors[donor]
        sender.chunk_s = now - sender.progress_at
        sender.progress_at = now
        if chunk not in sender.work.chunks:
            return False
        sender.work = Work(sender.work.chunks[1:], sender.work.is_check)
        return True


def _take_run(chunks: deque[int], max_length: int) -> range:
    """Remove and return consecutive chunk numbers from the front of the queue."""
    first = chunks.popleft()
    end = first + 1
    while chunks and chunks[0] == end and end - first < max_length:
        end = chunks.popleft() + 1
    return range(first, end)
