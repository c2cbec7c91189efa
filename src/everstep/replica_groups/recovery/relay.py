"""Lets a joiner serve the chunks of a state while it still fetches the rest.

If many groups join and few have the state, the donors' network would be the bottleneck. So the
state spreads as a tree (core/recovery.py), in which a joiner that serves others is a *relay*.
Likewise, the ranks of one joining group may each fetch a part, and serve it to the rest
(slices.py).

A transport sends from a `Snapshot`, and receives into a buffer, the `Arrival`. This file presents
that buffer as a Snapshot, with the donor's own description of the tensors (the *manifest*). So
serving needs no second copy of the state, and calls none of the script's functions.
"""

import threading
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import cached_property

from everstep.replica_groups.recovery.pieces import has_memory
from everstep.state.arrival import Allocations, Arrival
from everstep.state.layout import CHUNK_BYTES
from everstep.state.manifest import Manifest, encode
from everstep.state.snapshot import Snapshot, memory_of

# Each level of the tree lags behind the one above by a request, of up to 16 chunks. A state has at
# least this many chunks, so that ten levels together lag by less than one transfer.
RELAYED_CHUNKS_MIN = 256
RELAYED_CHUNK_BYTES_MIN = 16 << 10


def snapshot_for_relays(state: Mapping[str, object], *, trained: Collection[int] = ()) -> Snapshot:
    """Return the snapshot that a root of the tree serves. A small state gets smaller chunks.

    `trained` has the `data_ptr()` of each tensor that a step changes. Those are sent first.
    """
    snapshot = Snapshot.lend(state, trained=trained)
    chunk_bytes = max(RELAYED_CHUNK_BYTES_MIN, snapshot.total_bytes // RELAYED_CHUNKS_MIN)
    if chunk_bytes >= CHUNK_BYTES:
        return snapshot
    return Snapshot.lend(state, chunk_bytes, trained=trained)


class ArrivingSnapshot(Snapshot):
    """Serves a receive buffer that is still being filled. Call `wait_for` before `chunk`."""

    def __init__(
        self, manifest: Manifest, arrival: Arrival, served: Container[int], pending: Iterable[int]
    ) -> None:
        """Peers may request the `served` chunks. The `pending` ones are not verified yet."""
        # The base class gets no tensors. It would read a GPU on a side stream, which does not wait
        # for received chunks to be copied there. `_staging` uses the stream of those copies.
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
        """Return whether the chunks are verified within that time. `revoke` ends the wait."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.is_revoked or self._pending.isdisjoint(chunks), timeout_s
            )
            return self._pending.isdisjoint(chunks)

    def chunk(self, index: int) -> list[memoryview]:
        # A region is a tensor's memory as flat bytes, and a chunk has a range of one or more.
        regions = self._regions_of(index)
        pieces = list(self.chunks.pieces(index))
        # A rank that catches up runs the script meanwhile, and offloading may free a storage.
        if not all(has_memory(regions[region]) for region, _, _ in pieces):
            raise ConnectionAbortedError("the script has offloaded a tensor")
        parts = [regions[region][low:high] for region, low, high in pieces]
        if self._staging is not None:
            parts = self._staging.download(parts)
        # The script may be running, so a reader that is slow must not get a view of its memory.
        return [memoryview(b"".join(map(memory_of, parts)))]


class RelayedArrival(Arrival):
    """A relay's receive buffer. Other joiners can read each chunk as soon as it is verified.

    `expected` is this rank's own state, which the donor's must fit. `offer` makes the transport
    serve the snapshot. It is called on a thread of the fetch, once the manifest has come. The
    snapshot outlives the fetch, and must be revoked before the state is loaded.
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
