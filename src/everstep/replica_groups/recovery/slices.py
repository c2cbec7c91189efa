"""Lets the ranks of a joining group fetch one slice of the state each, and pass it to each other.

If the ranks hold copies of the model, the donors then send it once instead of once for each rank.
Each rank makes its own fetch, from the same rank of its donors. The chunks of large tensors are
dealt out among the ranks, by a hash of their names. A rank fetches its own *slice* from the donors,
and serves it to its *group peers*, the other ranks, from its receive buffer, the `Arrival`.

Nobody has to know which tensors are copies. A rank asks a group peer for a chunk only if both their
donors list it in their manifests, with the same name and *sample* (the digest of its first bytes).
The chunk is then *checked* against the full digest from the rank's own donor. What differs between
the ranks therefore comes from the rank's own donor.

So do the chunks of a group peer that fails, or makes no such fetch. A rank's own slice depends on
no group peer, so the ranks cannot wait for each other in a circle.
"""

from collections.abc import Sequence
from typing import Protocol

import msgspec
import xxhash

from everstep.replica_groups.recovery.pieces import SMALL_BYTES
from everstep.replica_groups.recovery.relay import ArrivingSnapshot
from everstep.state.arrival import Arrival, ChunkName, chunk_name, tensors_by_region
from everstep.state.manifest import DIGEST_BYTES, Chunks, Manifest
from everstep.state.snapshot import Snapshot


class Server(Protocol):
    """What serves this rank's slice (http_transport.py)."""

    def offer_live(self, key: str, snapshot: Snapshot) -> None: ...

    def withdraw(self, key: str) -> None: ...


class Slices:
    """Divides a fetch's chunks among the ranks of a group, and serves this rank's slice.

    The rank serves its slice beyond the end of its own fetch, until `withdraw` is called.
    """

    def __init__(
        self,
        server: Server,
        addresses: Sequence[str],
        position: int,
        name: str,
        *,
        needs_check: bool = True,
    ) -> None:
        """This rank serves at `addresses[position]`. All ranks give the fetch the same `name`.

        No check can succeed while the donor's optimizer steps. A fetch from such a donor passes
        `needs_check=False`, and its caller must compare all chunks later.
        """
        self._server = server
        self._rank_count = len(addresses)
        self._position = position
        self.group_peers = {at: address for at, address in enumerate(addresses) if at != position}
        self.key = f"slices/{xxhash.xxh3_128_hexdigest(name.encode())}"
        self.needs_check = needs_check
        self._chunks: dict[tuple[ChunkName, bytes], int] = {}
        self._snapshot: ArrivingSnapshot | None = None

    def begin(self, manifest: Manifest, arrival: Arrival, wanted: Sequence[int]) -> dict[int, int]:
        """Begin to serve this rank's slice. Return who has each chunk of the other slices."""
        self._chunks = _large_chunks(manifest)
        own_slice = set()
        group_peer_of = {}
        for (name, _), chunk in self._chunks.items():
            # Chunks with the same `lot`, such as neighbors in a tensor, go to the same rank.
            lot = arrival.lot_of(chunk, name)
            if lot is None:
                continue
            position = xxhash.xxh3_64_intdigest(repr(lot).encode()) % self._rank_count
            if position == self._position:
                own_slice.add(chunk)
            else:
                group_peer_of[chunk] = position
        # What this fetch skips has come in an earlier step, and a group peer may still lack it. But
        # it may have gone stale since. The samples show most such chunks, and the group peer's
        # check the rest.
        stale = {chunk for chunk in own_slice.difference(wanted) if not arrival.may_have(chunk)}
        offered = _without_samples(manifest, stale)
        self._snapshot = ArrivingSnapshot(offered, arrival, own_slice - stale, pending=wanted)
        self._server.offer_live(self.key, self._snapshot)
        return group_peer_of

    def numbers_in(self, group_peers_manifest: Manifest) -> dict[int, int]:
        """Map each chunk that seems the same for a group peer to the number that it has there."""
        theirs = _large_chunks(group_peers_manifest)
        return {chunk: theirs[key] for key, chunk in self._chunks.items() if key in theirs}

    def note_done(self, chunk: int) -> None:
        if self._snapshot is not None:
            self._snapshot.note_done(chunk)

    def withdraw(self) -> None:
        """Stop serving, and let go of the arrival's memory. The fetch must have ended."""
        self._snapshot = None
        self._server.withdraw(self.key)


def _without_samples(manifest: Manifest, chunks: set[int]) -> Manifest:
    """Return the manifest with zeros as these chunks' samples, so that no rank requests them."""
    samples = b"".join(
        bytes(DIGEST_BYTES) if index in chunks else manifest.samples[at : at + DIGEST_BYTES]
        for index, at in enumerate(range(0, len(manifest.samples), DIGEST_BYTES))
    )
    return msgspec.structs.replace(manifest, samples=samples)


def _large_chunks(manifest: Manifest) -> dict[tuple[ChunkName, bytes], int]:
    """Return the chunks that have a piece of a large tensor, by their names and samples."""
    chunks = Chunks(manifest.region_bytes, manifest.chunk_bytes)
    tensors = tensors_by_region(manifest)
    found = {}
    for index in range(chunks.count):
        regions = [region for region, _, _ in chunks.pieces(index)]
        is_large = any(manifest.region_bytes[region] > SMALL_BYTES for region in regions)
        # A peer's manifest may have a region without a tensor, and so without a name.
        if is_large and all(tensors[region] for region in regions):
            sample = manifest.samples[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
            found[chunk_name(chunks, tensors, index), sample] = index
    return found
