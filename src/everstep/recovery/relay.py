"""Lets a joiner serve the chunks of a state while it still fetches the rest.

A relay serves them to other joining groups (core/recovery.py has the tree), and a rank serves its
slice to its group peers (slices.py). Both serve from the memory in which the chunks have landed,
under their donor's manifest. So that takes no memory, and calls none of the script's functions.
"""

import threading
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import cached_property

from everstep.recovery.arrival import Allocations, Arrival
from everstep.recovery.layout import CHUNK_BYTES
from everstep.recovery.manifest import Manifest, encode
from everstep.recovery.pieces import has_memory
from everstep.recovery.snapshot import Snapshot, memory_of

# Each level of the tree lags behind the one above by a request, of up to 16 chunks. A state has at
# least this many chunks, so that ten levels together lag by less than one transfer.
RELAYED_CHUNKS_MIN = 256
RELAYED_CHUNK_BYTES_MIN = 16 << 10


def snapshot_for_relays(state: Mapping[str, object], *, trained: Collection[int] = ()) -> Snapshot:
    """Do as `Snapshot.lend`, but cut a small state into smaller chunks."""
    snapshot = Snapshot.lend(state, trained=trained)
    chunk_bytes = max(RELAYED_CHUNK_BYTES_MIN, snapshot.total_bytes // RELAYED_CHUNKS_MIN)
    if chunk_bytes >= CHUNK_BYTES:
        return snapshot
    return Snapshot.lend(state, chunk_bytes, trained=trained)


class ArrivingSnapshot(Snapshot):
    """The memory of an arrival, as others read it. Call `wait_for` before you read a chunk."""

    def __init__(
        self, manifest: Manifest, arrival: Arrival, served: Container[int], pending: Iterable[int]
    ) -> None:
        """`pending` are the chunks that the fetch has yet to verify."""
        # The base class would read a GPU on a side stream, which does not wait for the uploads.
        super().__init__(manifest, regions=())
        self._regions_of, self._staging = arrival.destination()
        self._served = served
        self._pending = set(pending)
        self._changed = threading.Condition()

    @cached_property
    def manifest_bytes(self) -> bytes:
        return encode(self.manifest)

    def note_done(self, chunk: int) -> None:
        with self._changed:
            self._pending.discard(chunk)
            self._changed.notify_all()

    def revoke(self) -> None:
        with self._changed:
            super().revoke()
            self._changed.notify_all()

    def serves(self, chunks: range) -> bool:
        return all(chunk in self._served for chunk in chunks)

    def wait_for(self, chunks: range, timeout_s: float | None) -> bool:
        """Return whether the chunks are done within that time. `revoke` ends the wait."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.is_revoked or self._pending.isdisjoint(chunks), timeout_s
            )
            return self._pending.isdisjoint(chunks)

    def chunk(self, index: int) -> list[memoryview]:
        regions = self._regions_of(index)
        pieces = list(self.chunks.pieces(index))
        if not all(has_memory(regions[region]) for region, _, _ in pieces):
            raise ConnectionAbortedError("the script has offloaded a tensor")
        parts = [regions[region][low:high] for region, low, high in pieces]
        if self._staging is not None:
            parts = self._staging.download(parts)
        # The script may be running, so a reader that is slow must not get a view of its memory.
        return [memoryview(b"".join(map(memory_of, parts)))]


class RelayedArrival(Arrival):
    """The arrival of a relay. Each chunk can be read by others as soon as it is verified.

    `offer` gets the snapshot when the manifest has come, on a thread of the fetch. The snapshot
    outlives the fetch, and must be revoked before the state is loaded.
    """

    def __init__(
        self,
        expected: Mapping[str, object] | None,
        offer: Callable[[Snapshot], None],
        *,
        in_place: bool = False,
        allocations: Allocations | None = None,
    ) -> None:
        super().__init__(expected, in_place=in_place, allocations=allocations)
        self._offer = offer
        self._snapshot: ArrivingSnapshot | None = None

    def begin(self, manifest: bytes | bytearray | Manifest) -> None:
        super().begin(manifest)
        assert self._manifest is not None
        chunks = range(self.chunk_count)
        self._snapshot = ArrivingSnapshot(self._manifest, self, served=chunks, pending=chunks)
        self._offer(self._snapshot)

    def verified(self, index: int) -> None:
        super().verified(index)
        assert self._snapshot is not None
        self._snapshot.note_done(index)

    def discard(self) -> None:
        super().discard()
        self._snapshot = None
