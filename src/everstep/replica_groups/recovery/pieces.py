"""Transfers a state a few chunks at a time, over several steps, while donor and joiner both train.

This is how a restarted group catches up. `LiveSnapshot` is the donor's side, and `Pieces` is the
joiner's receive buffer. A *region* is the memory of one tensor, or of several that overlap.

Two chunks may come from different steps, and a chunk may even be read in the middle of an update.
The joiner detects that later, by comparing digests while the donor waits at a step's vote
(engine/joining/catching_up.py).

A script may offload a tensor during a forward or backward pass, which frees its storage. That can
happen on the donor or on the joiner. A chunk of a freed tensor never counts as equal, so it is
compared again later.

The donor first sends a *manifest*, which describes its tensors and regions. If the joiner's ranks
hold copies of the model, each fetches a share of the chunks, and gets the rest from the other
ranks, its *group peers* (slices.py).
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec
import torch

from everstep.errors import StateMismatch
from everstep.state.arrival import (
    Arrival,
    ChunkName,
    TensorsOfRegion,
    chunk_name,
    tensors_by_region,
)
from everstep.state.fit import REFUSAL, WHY_CHARS_MAX
from everstep.state.layout import as_bytes, in_order, lay_out
from everstep.state.manifest import (
    CHUNK_BYTES_MAX,
    DIGEST_BYTES,
    DTYPES,
    Manifest,
    TensorNode,
    build,
)
from everstep.state.sharded import Meshes
from everstep.state.snapshot import Snapshot, digest_of, memory_of

# A state is cut into about this many chunks. They must be small enough that several are fetched
# within one step, but not too many, since each chunk adds some work to every step.
CHUNKS_WANTED = 512
LIVE_CHUNK_BYTES_MIN = 64 << 10
# Tensors up to this size are *small*, such as counters, scales and generators' states. A joiner's
# script needs them from its first step on, so they are never left for a later step.
SMALL_BYTES = 8 << 10
# A donor sends this as the digest of a chunk whose storage is freed. In practice, no real chunk
# has this digest.
_NO_DIGEST = bytes(DIGEST_BYTES)
# The value of `Role.parameter` for a tensor that belongs to no optimizer. It is infinite, so that
# such tensors sort last.
NO_PARAMETER = math.inf


class Role(NamedTuple):
    """A tensor's role in the training. Tensors are sent in the sort order of their roles."""

    # A number that a parameter shares with the tensors of its optimizer state.
    parameter: float = NO_PARAMETER
    # True for a weight, which the members compare and must keep equal. False for optimizer state.
    is_weight: bool = False


# The roles of a process's tensors, by their addresses.
Roles = Mapping[int, Role]


class StateNotServed(StateMismatch):
    """The donor could not prepare its state for sending. The message gives the reason."""


class LiveSnapshot(Snapshot):
    """A snapshot whose owner keeps training.

    Each chunk is copied as it is read, so that the bytes that are sent match their digest.
    """

    @classmethod
    def of(cls, state: Mapping[str, object], roles: Roles) -> LiveSnapshot:
        """Return a snapshot of `state`. Raises ConfigError for a value that cannot be sent.

        The small tensors come first. Among the large ones, each weight follows its optimizer state.
        """
        manifest, sources = lay_out(state)
        sizes = manifest.region_bytes

        def sort_key(region: int) -> tuple[bool, Role]:
            is_large = sizes[region] > SMALL_BYTES
            return is_large, roles.get(sources[region].data_ptr(), Role())

        order = sorted(range(len(sources)), key=sort_key)
        manifest, sources = in_order(manifest, sources, order)
        # The chunk size that gives CHUNKS_WANTED chunks, rounded up to the next power of two.
        chunk_bytes = 1 << (manifest.total_bytes // CHUNKS_WANTED).bit_length()
        chunk_bytes = min(CHUNK_BYTES_MAX, max(LIVE_CHUNK_BYTES_MIN, chunk_bytes))
        manifest = msgspec.structs.replace(manifest, chunk_bytes=chunk_bytes)
        regions = [as_bytes(source) for source in sources]
        gpu = next((region.device for region in regions if region.is_cuda), None)
        # A Snapshot reads from one GPU only, so tensors on another GPU are copied to the host now.
        return cls(manifest, [it if it.device == gpu else it.cpu() for it in regions])

    def chunk(self, index: int) -> list[memoryview]:
        # With a region on a GPU, the base class returns a copy already.
        if self._gpu_copier is not None:
            return super().chunk(index)
        return [memoryview(b"".join(map(memory_of, self._parts(index))))]

    def digest(self, index: int) -> bytes:
        """Return the digest of the chunk as it is now. It is not kept, since the tensors change."""
        regions = (self._regions[region] for region, _, _ in self.chunks.pieces(index))
        if not all(map(has_memory, regions)):
            return _NO_DIGEST
        if self._gpu_copier is not None:
            return digest_of(super().chunk(index))
        return digest_of([memory_of(part) for part in self._parts(index)])

    def _parts(self, index: int, max_bytes: int = CHUNK_BYTES_MAX) -> list[torch.Tensor]:
        """Return the chunk's pieces, up to `max_bytes` in all. A freed piece reads as zeros."""
        parts = []
        for region, low, high in self.chunks.pieces(index):
            size = min(high - low, max_bytes)
            max_bytes -= size
            if size and has_memory(self._regions[region]):
                parts.append(self._regions[region][low : low + size])
            elif size:
                parts.append(torch.zeros(size, dtype=torch.uint8, device="cpu"))
        return parts


class Repair(NamedTuple):
    """A piece of a weight that differed from the donor's, and was replaced."""

    path: str
    # How large the difference was: max|ours - donor's| / max|donor's|, divided by the dtype's eps.
    # So 1.0 is about one rounding error. It is infinite for integers.
    roundings: float


class Pieces(Arrival):
    """Receives selected chunks of a state. They overwrite our own tensors.

    A chunk is written once it matches the digest that came with it. One from a group peer may still
    fail its check against the donor afterwards, and is then fetched again.

    Each `Pieces` serves one *fetch*, such as the transfer during one step. A fetch may be aborted
    at any time. The chunks that have arrived by then are kept.

    A region is received *in place* if it overwrites our own tensors. Otherwise it gets new memory,
    for example because it holds optimizer state that this member has not made yet.
    """

    def __init__(
        self,
        local_state: Mapping[str, object],
        roles: Roles,
        choose: Callable[[Pieces], Sequence[int]],
        *,
        reusable_regions: Mapping[TensorsOfRegion, torch.Tensor] | None = None,
        must_fit: bool = True,
        tracks_changes: bool = False,
    ) -> None:
        """`choose` returns the chunks to fetch, in their order, once the manifest has come.

        - `reusable_regions` are the `new_regions()` of an earlier `Pieces`. They are treated as our
          own tensors, so what has arrived in them need not be fetched again.
        - `must_fit`: if False, a tensor whose shape differs from ours is not an error, and gets new
          memory. A script's state may hold a tensor that grows from step to step, such as a cache.
        - `tracks_changes`: if True, our bytes are compared with the donor's before they are
          overwritten, to fill `changed` and `replaced_weights`.
        """
        # Among the fields that come from Arrival:
        # - `expected` is `local_state`.
        # - `_regions[n]` is the memory that receives the donor's region n.
        # - `_local_regions[n]` is our own region with the same layout, or None if we have none.
        # - `_local_by_layout` has our own regions. `_local_regions` is filled from it.
        # - `_staging` copies to the GPU. It is None if our state has no GPU tensor.
        super().__init__(local_state, in_place=True)
        self._local_by_layout.update(reusable_regions or {})
        self._roles = roles
        self._choose = choose
        self._must_fit = must_fit
        self._tracks_changes = tracks_changes
        # For each region, the manifest's descriptions of the tensors in it.
        self._tensor_nodes: list[TensorsOfRegion] = []
        # The path of the weight for each `Role.parameter`.
        self._weight_paths: dict[float, str] = {}
        # A chunk waits here until it is known to be intact, so that no damaged byte reaches our
        # tensors.
        self._receive_buffers: dict[int, torch.Tensor] = {}
        # The names in the donor's state that this member's script has not registered.
        self.unknown_parts: list[str] = []
        # The chunks that already matched the donor's digest, and the chunks that were fetched.
        # A group peer's chunk is in `fetched` as soon as it is written, which is before its check.
        self.equal: set[int] = set()
        self.fetched: set[int] = set()
        # These chunks have arrived while their storage was freed, so their bytes were dropped.
        self._dropped: set[int] = set()
        # The addresses of the storages in which a byte has changed.
        self.changed: set[int] = set()
        self.replaced_weights: list[Repair] = []

    # ---- what a transport calls

    def begin(self, manifest: bytes | bytearray | Manifest) -> None:
        super().begin(manifest)
        assert self._manifest is not None
        self._tensor_nodes = tensors_by_region(self._manifest)
        for region, nodes in enumerate(self._tensor_nodes):
            role = self._role_of(region)
            if role.is_weight and role.parameter != NO_PARAMETER:
                self._weight_paths[role.parameter] = nodes[0].path

    def _check(self, peer_state: Mapping[str, object]) -> None:
        # A donor that cannot send its state sends `{REFUSAL: reason}` instead.
        if REFUSAL in peer_state:
            raise StateNotServed(str(peer_state[REFUSAL])[:WHY_CHARS_MAX])
        self.unknown_parts = [name for name in peer_state if name not in (self.expected or {})]
        if self._must_fit:
            super()._check(peer_state)

    def wanted(self) -> Sequence[int]:
        return self._choose(self)

    def may_have(self, index: int) -> bool:
        return self._has_memory_for(index) and super().may_have(index)

    def own_digest(self, index: int) -> bytes:
        """Return the digest of our own bytes of the chunk, or b"" if their storage is freed."""
        return super().own_digest(index) if self._has_memory_for(index) else b""

    def chunk(self, index: int) -> list[memoryview]:
        if index not in self._receive_buffers:
            size = self.chunks.size(index)
            is_pinned = self._staging is not None
            buffer = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)
            self._receive_buffers[index] = buffer
        return [memory_of(self._receive_buffers[index])]

    def filled(self, index: int) -> None:
        """Copy a chunk that has arrived intact from its buffer into its tensors."""
        buffer = self._receive_buffers.pop(index, None)
        if buffer is None:
            # Either the chunk is copied already, or it was not fetched.
            return
        if not self._has_memory_for(index):
            self._dropped.add(index)
            return
        regions = [region for region, _, _ in self.chunks.pieces(index)]
        parts = self._parts(index)
        buffers = torch.split(buffer, [len(part) for part in parts])
        if self._tracks_changes:
            for region, part, received in zip(regions, parts, buffers, strict=True):
                self._compare(region, part.cpu(), received)
        if self._staging is not None:
            self._staging.upload(parts, buffers)
        else:
            for part, received in zip(parts, buffers, strict=True):
                memory_of(part)[:] = memory_of(received)
        self.fetched.add(index)

    def verified(self, index: int) -> None:
        """Accept a chunk: either it has arrived intact, or our own bytes match the donor's."""
        # The base class calls `filled`. If the chunk has arrived, it is then in `fetched` or in
        # `_dropped`. Any other chunk was verified from our own bytes.
        super().verified(index)
        if index not in self.fetched and index not in self._dropped:
            self.equal.add(index)

    def state(self) -> dict[str, object]:
        """Return the state, with this member's own bytes in the chunks that were not chosen."""
        assert self._manifest is not None
        return build(self._manifest, self._tensor, Meshes(self.expected).build)

    def discard(self) -> None:
        """Free only the receive buffers. The query methods below still need the regions."""
        self._receive_buffers = {}

    def _tensor(self, node: TensorNode) -> torch.Tensor:
        if has_memory(self._regions[node.region]):
            return super()._tensor(node)
        # The script has freed this storage, and making a view of it would allocate it again. So
        # return a placeholder. This happens only in a fetch that runs during a forward or backward
        # pass, and the state that such a fetch returns is never loaded.
        return torch.empty(node.shape, dtype=DTYPES[node.dtype], device="meta")

    # ---- questions about the chunks, once the manifest has come

    def name_of(self, index: int) -> ChunkName:
        return chunk_name(self.chunks, self._tensor_nodes, index)

    def lot_of(self, index: int, name: ChunkName) -> object:
        """Return a key that is equal for chunks which one rank should fetch for its group peers.

        With None, each rank fetches the chunk itself. The key keeps a bundle together
        (`bulk_in_order`), so that its chunks arrive in a row. `name` has a (path, begin, end) for
        each piece of a tensor in the chunk.
        """
        if self._tracks_changes and len(name) > 1:
            # A group peer's bytes that fail their check would make equal tensors count as changed.
            return None
        # With a sharded optimizer the ranks number their parameters differently, and a weight may
        # have a number on only one of them. Its path is the same on all.
        parameter, _ = self._bundle_of(index)
        path, offset, _ = name[0]
        return self._weight_paths.get(parameter, path), offset

    def is_bulk(self, index: int) -> bool:
        """Return whether all of the chunk's tensors are large, and are received in place.

        Only such a *bulk* chunk may be left for a later step. All others are fetched when the
        joiner enters the quorum.
        """
        return all(
            self._is_in_place(region) and len(self._regions[region]) > SMALL_BYTES
            for region, _, _ in self.chunks.pieces(index)
        )

    def bulk_in_order(self) -> list[int]:
        """Return the bulk chunks in the order in which to fetch them: one bundle after the other.

        A *bundle* is a chunk of a weight, together with the chunks at the same offset in the
        weight's optimizer state, such as its momentum.

        The joiner's optimizer steps between two fetches, and can spoil a half-fetched bundle:

        - If only the weight has arrived, the stale momentum makes the weight wrong again.
        - If only the momentum has arrived, the stale weight can make the momentum wrong again. But
          that happens only if the momentum depends on the weight, as it can with weight decay.

        So a bundle's chunks are fetched in a row, with the optimizer state first.
        """
        # The sort is stable. So a bundle keeps the donor's order, with the optimizer state first.
        return sorted(filter(self.is_bulk, range(self.chunk_count)), key=self._bundle_of)

    def fetched_that_count_as_done(self) -> set[int]:
        """Return the fetched chunks that the next step's fetch may skip.

        These are the verified chunks of complete bundles. If only a part of a bundle has arrived,
        the next update may make that part wrong again.

        Exception: a step may be too short for even one bundle, and the transfer must still advance.
        So if this fetch has completed no bundle, all its chunks count as done. Without weight decay
        those chunks stay correct, because a bundle's optimizer state arrives before its weight.
        """
        verified = self.fetched - self._unverified - self._dropped
        present = verified | self.equal
        incomplete = {self._bundle_of(index) for index in self.wanted() if index not in present}
        chunks_of_complete_bundles = {
            index for index in verified if self._bundle_of(index) not in incomplete
        }
        return chunks_of_complete_bundles or verified

    def _bundle_of(self, index: int) -> tuple[float, int]:
        """Return the key of the chunk's bundle: a parameter, and an offset in it."""
        region, low, _ = next(self.chunks.pieces(index))
        parameter = self._role_of(region).parameter
        if parameter == NO_PARAMETER:
            # Such a chunk is a bundle of its own.
            return parameter, index
        return parameter, low

    def new_regions(self) -> dict[TensorsOfRegion, torch.Tensor]:
        """Return what has arrived for tensors that this member does not have yet."""
        return {
            tensors: region
            for tensors, region, local in zip(
                self._tensor_nodes, self._regions, self._local_regions, strict=True
            )
            if region is not local
        }

    def _has_memory_for(self, index: int) -> bool:
        """Return whether the chunk's memory is still there, which it is not after offloading.

        This covers both the memory that receives the chunk, and our own version of the chunk.
        """
        regions = [region for region, _, _ in self.chunks.pieces(index)]
        tensors = [
            it for region in regions for it in (self._regions[region], self._local_regions[region])
        ]
        return all(it is None or has_memory(it) for it in tensors)

    def _is_in_place(self, region: int) -> bool:
        return self._regions[region] is self._local_regions[region]

    def _role_of(self, region: int) -> Role:
        local = self._local_regions[region]
        return Role() if local is None else self._roles.get(local.data_ptr(), Role())

    def _compare(self, region: int, local: torch.Tensor, received: torch.Tensor) -> None:
        """Record in `changed` and `replaced_weights` how a received piece differs from ours."""
        # New memory holds nothing of ours to compare with, so it always counts as changed.
        is_new = not self._is_in_place(region)
        if not is_new and torch.equal(local, received):
            return
        self.changed.add(self._regions[region].untyped_storage().data_ptr())
        # `_roles` is empty if Everstep knows none of the script's modules and optimizers. Any large
        # tensor may then be a weight.
        may_be_weight = not self._roles and len(self._regions[region]) > SMALL_BYTES
        if not is_new and (may_be_weight or self._role_of(region).is_weight):
            node = self._tensor_nodes[region][0]
            self.replaced_weights.append(
                Repair(node.path, _roundings(local, received, DTYPES[node.dtype]))
            )


def _roundings(local: torch.Tensor, received: torch.Tensor, dtype: torch.dtype) -> float:
    """Return the `roundings` of a Repair, from the bytes of both pieces."""
    if not dtype.is_floating_point or len(local) % dtype.itemsize:
        return math.inf
    # Clone the pieces, since `view(dtype)` needs an aligned offset, and a piece may not have one.
    local_values, received_values = (
        piece.clone().view(dtype).double() for piece in (local, received)
    )
    largest = max(float(received_values.abs().max()), torch.finfo(dtype).tiny)
    difference = float((local_values - received_values).abs().max())
    roundings = difference / largest / torch.finfo(dtype).eps
    return math.inf if math.isnan(roundings) else roundings


def has_memory(region: torch.Tensor) -> bool:
    """Return whether the bytes are still there. Offloading resizes a tensor's storage to zero."""
    return int(region.storage_offset()) + len(region) <= region.untyped_storage().nbytes()
