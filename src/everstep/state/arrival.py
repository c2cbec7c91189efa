"""The buffer in which a joining group receives the state, and its record of the verified chunks.

The donor first sends the *manifest*, which describes the state without its tensors' bytes. A
*region* is the memory of one tensor, or of several that overlap. The regions follow in chunks, and
each chunk is verified against its digest.
"""

import time
from collections.abc import Callable, Mapping, Sequence

import msgspec
import torch

from everstep.errors import RecoveryFailed
from everstep.state.chunk_plan import RUN_CHUNKS_MAX
from everstep.state.fit import SAME_KEYS_UNDER, check_fit
from everstep.state.layout import as_bytes, lay_out, view_of
from everstep.state.manifest import (
    DIGEST_BYTES,
    DTYPES,
    Chunks,
    Limits,
    Manifest,
    TensorNode,
    build,
    decode,
)
from everstep.state.sharded import Meshes
from everstep.state.snapshot import SAMPLE_BYTES, digest_of, memory_of, sample_of
from everstep.state.staging import Staging

TensorsOfRegion = tuple[TensorNode, ...]
# The memory that a fetch has allocated, by each region's layout and size in bytes.
Allocations = dict[tuple[TensorsOfRegion, int], torch.Tensor]
# Identifies a chunk across steps and ranks. It has (path, begin byte, end byte) for each piece.
ChunkName = tuple[tuple[str, int, int], ...]


class FetchReport(msgspec.Struct):
    """The progress of a fetch. Any thread may read it."""

    total_bytes: int = 0
    # The bytes that are verified so far, including those that the joiner had already.
    done_bytes: int = 0
    # The `time.monotonic()` at which the manifest was accepted and the memory allocated.
    prepared_at: float = 0.0
    # The number of chunks that arrived damaged, and were fetched again.
    digest_errors: int = 0
    # The number of connections that failed, and were made again.
    retries: int = 0
    # Maps each donor's address to the number of bytes received from it.
    bytes_from: dict[str, int] = {}
    # For each donor that the fetch has stopped using: its address, and the reason.
    lost: dict[str, str] = {}


class Arrival:
    """The buffer into which a transport writes a peer's state.

    A transport calls `begin` with one donor's manifest. For each of the `chunk_count` chunks it
    writes the bytes into `chunk(index)`, and calls `landed`. Then it returns `state()`. `report`
    holds the progress.

    The chunks may come from several donors. Their states differ in some bytes, since each donor has
    its own random number generators. So all digests must come from the donor of the manifest. Bytes
    from another donor count only if they match those digests.

    This class has no lock. Several threads may call `chunk`, `filled` and `own_digest` at once, for
    different chunks. All other calls must come from one thread at a time.

    Internal details:

    `expected` is the joiner's own state, or None if there is nothing to compare with. With
    `in_place`, the peer's state is written straight into those of the joiner's CPU and GPU tensors
    that have the same layout as the peer's. `load_state_dict` then finds nothing to copy. Until all
    has arrived, those tensors hold neither the old state nor the new one, so nobody may train with
    them or serve them. `_allocate_regions` says where all other tensors go.

    Without `in_place`, the joiner's tensors are not written to. But those that equal the peer's,
    such as frozen weights, are *kept*: the state has these very tensors, and no copy is made.

    The memory that the arrival allocates is entered in `allocations`. If the fetch is interrupted,
    pass them to the next arrival. It `may_have` the chunks that had landed, and checks them again.
    """

    def __init__(
        self,
        expected: Mapping[str, object] | None = None,
        *,
        in_place: bool = False,
        allocations: Allocations | None = None,
    ) -> None:
        """Find out how `expected` is laid out in memory, before any manifest has come."""
        self.expected = expected
        self.report = FetchReport()
        self._in_place = in_place
        self._allocations = {} if allocations is None else allocations
        # Some of the regions have been written to by an earlier fetch.
        self._is_continued = False
        # The joiner's own ("local") regions, as flat bytes. The key is a region's *layout*: the
        # paths, dtypes, shapes, strides and offsets of its tensors.
        self._local_by_layout: dict[TensorsOfRegion, torch.Tensor] = {}
        self._local_paths: set[str] = set()
        # This moves bytes between the host and the GPU. It is None if our state has no GPU tensor.
        self._staging: Staging | None = None
        if expected is not None:
            manifest, sources = lay_out(expected)
            self._local_paths = {node.path for node in manifest.tensors}
            for tensors, source in zip(tensors_by_region(manifest), sources, strict=True):
                if source.is_contiguous():
                    self._local_by_layout[tensors] = as_bytes(source)
                if source.is_cuda and self._staging is None:
                    self._staging = Staging(source.device)
        self._manifest: Manifest | None = None
        # There are no chunks until `begin` replaces this placeholder.
        self.chunks = Chunks((), 1)
        # The memory that the received bytes are written into: one flat tensor for each region.
        self._regions: list[torch.Tensor] = []
        # Memoryviews of `_regions`, or None if any region is on the GPU.
        self._memory: list[memoryview] | None = []
        # While `_memory` is None, a chunk's bytes pass through these buffers in host memory.
        self._staging_buffers: dict[int, list[torch.Tensor]] = {}
        # The bytes of these chunks are in `_regions` already.
        self._written_chunks: set[int] = set()
        # The bytes of these chunks are in `_local_regions`, and have not been copied to `_regions`.
        self._kept_chunks: set[int] = set()
        # For each of the peer's regions, this has our own region with the same layout, or None.
        self._local_regions: list[torch.Tensor | None] = []
        # These chunks have not been verified against the current manifest's donor.
        self._unverified: set[int] = set()
        # Unlike `_unverified`, this is not refilled when `adopt` switches to another donor. So the
        # report counts each chunk only once.
        self._never_verified: set[int] = set()

    @property
    def chunk_count(self) -> int:
        return self.chunks.count

    def begin(self, manifest: bytes | bytearray | Manifest) -> None:
        """Check the manifest, and allocate memory for the state.

        Raise RemoteProtocolError if the manifest is invalid, and StateMismatch if the state does
        not fit.
        """
        if not isinstance(manifest, Manifest):
            manifest = decode(manifest, Limits())
        self._check(build(manifest))
        try:
            self._allocate_regions(manifest)
        except (RuntimeError, MemoryError) as error:  # torch's allocator raises RuntimeError
            self._allocations.clear()
            raise RecoveryFailed(
                f"no memory for a state of {manifest.total_bytes} bytes: {error}"
            ) from error
        self.chunks = Chunks(manifest.region_bytes, manifest.chunk_bytes)
        self.report.total_bytes = manifest.total_bytes
        self.report.prepared_at = time.monotonic()
        self._never_verified = set(range(self.chunk_count))
        self.adopt(manifest)

    def wanted(self) -> Sequence[int]:
        """Return the chunks to fetch, in the order in which to fetch them. Call `begin` first."""
        return range(self.chunk_count)

    def lot_of(self, index: int, name: ChunkName) -> object:  # noqa: ARG002
        """Return a value that is equal for chunks which belong in the same slice (slices.py).

        These are as many consecutive chunks of a tensor as one request can ask for. None means
        that the chunk belongs in no slice, and that each rank fetches it from its donors.
        """
        assert self._manifest is not None
        path, begin, _ = name[0]
        return path, begin // (RUN_CHUNKS_MAX * self._manifest.chunk_bytes)

    def destination(self) -> tuple[Callable[[int], Sequence[torch.Tensor]], Staging | None]:
        """Say where a relay can read the verified chunks (relay.py).

        Return a function and the GPU's Staging. For a chunk's index, the function gives the list of
        all regions to read from: the joiner's own for a kept chunk, and otherwise the buffer's.
        Call `begin` first. Both stay valid after `discard`.
        """
        regions = self._regions
        kept_chunks = self._kept_chunks
        pairs = zip(regions, self._local_regions, strict=True)
        own_regions = [region if local is None else local for region, local in pairs]
        return lambda index: own_regions if index in kept_chunks else regions, self._staging

    def adopt(self, manifest: Manifest) -> None:
        """Switch to another donor's manifest. Every chunk must then be verified against that donor.

        The new manifest must have the same layout as the previous one.
        """
        self._manifest = manifest
        self._unverified = set(range(self.chunk_count))

    def chunk(self, index: int) -> list[memoryview]:
        """Return the writable pieces of memory for a chunk's bytes, in order.

        They are valid until the caller calls `filled()`, `landed()` or `verified()` for the chunk.
        """
        if index in self._kept_chunks:
            self._copy_own_bytes(index, self._local_regions)
        if self._memory is not None:
            pieces = self.chunks.pieces(index)
            return [self._memory[region][low:high] for region, low, high in pieces]
        assert self._staging is not None
        if index not in self._staging_buffers:
            if index in self._written_chunks:
                # The caller may compute a digest, so the new buffers must have the chunk's bytes.
                self._staging_buffers[index] = self._staging.download(self._parts(index))
            else:
                self._staging_buffers[index] = self._staging.buffers_for(self._parts(index))
        return [memory_of(buffer) for buffer in self._staging_buffers[index]]

    def filled(self, index: int) -> None:
        """Report that a chunk's bytes are written, although the chunk is not verified yet.

        The call is optional. It starts the upload to the GPU, and frees the chunk's pinned memory.
        """
        buffers = self._staging_buffers.pop(index, None)
        if buffers is not None and self._staging is not None:
            self._staging.upload(self._parts(index), buffers)
            self._written_chunks.add(index)

    def may_have(self, index: int) -> bool:
        """Return whether the joiner seems to have the chunk, judging by its first bytes."""
        return self._seems_fetched(index) or self._seems_to_be_in(self._local_regions, index)

    def _seems_fetched(self, index: int) -> bool:
        """Return whether an earlier, interrupted fetch seems to have written this chunk."""
        return self._is_continued and self._seems_to_be_in(self._regions, index)

    def _seems_to_be_in(self, regions: Sequence[torch.Tensor | None], index: int) -> bool:
        assert self._manifest is not None
        # The sample is empty if the manifest has none.
        sample = self._manifest.samples[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
        head = self._parts_in(regions, index, SAMPLE_BYTES) if sample else None
        return head is not None and sample_of(self._in_host_memory(head)) == sample

    def own_digest(self, index: int) -> bytes:
        """Take the joiner's own bytes for a chunk that it `may_have`, and return their digest.

        If the donor has the same digest, the chunk need not be fetched.
        """
        is_fetched = self._seems_fetched(index)
        local_parts = self._parts_in(self._local_regions, index, self.chunks.size(index))
        if local_parts is not None and not is_fetched and not self._in_place:
            self._kept_chunks.add(index)
            return digest_of(self._in_host_memory(local_parts))
        self._copy_own_bytes(index, self._regions if is_fetched else self._local_regions)
        return digest_of(self._in_host_memory(self._parts(index)))

    def _copy_own_bytes(self, index: int, source: Sequence[torch.Tensor | None]) -> None:
        parts = self._parts(index)
        local_parts = self._parts_in(source, index, self.chunks.size(index))
        self._staging_buffers.pop(index, None)
        # `local_parts` is None if the chunk seemed fetched only by an earlier primary's manifest.
        _copy(parts, local_parts or parts)
        self._written_chunks.add(index)
        self._kept_chunks.discard(index)

    def landed(self, index: int, digest: bytes) -> bool:
        """Return whether a written chunk matches `digest`, the donor's `Snapshot.digest` of it.

        If the digests differ, the chunk counts as damaged and must be fetched again.
        """
        if digest_of(self.chunk(index)) != digest:
            self.report.digest_errors += 1
            return False
        self.verified(index)
        return True

    def verified(self, index: int) -> None:
        """Accept a chunk whose digests the caller has compared itself."""
        self.filled(index)
        self._unverified.discard(index)
        if index in self._never_verified:
            self._never_verified.remove(index)
            self.report.done_bytes += self.chunks.size(index)

    def state(self) -> dict[str, object]:
        """Return the complete state. Raise RecoveryFailed if a chunk is missing."""
        if self._manifest is None or self._unverified:
            raise RecoveryFailed(
                f"{len(self._unverified)} of {self.chunk_count} chunks have not arrived"
            )
        self._use_kept_regions(self._manifest)
        # `Meshes` rebuilds the peer's DTensors on the device meshes of our own.
        return build(self._manifest, self._tensor, Meshes(self.expected).build)

    def _use_kept_regions(self, manifest: Manifest) -> None:
        """Complete `_regions`: use our own region if all of it is kept, or else copy from it."""
        if not self._kept_chunks:
            return
        regions_of = [
            {region for region, _, _ in self.chunks.pieces(index)}
            for index in range(self.chunk_count)
        ]
        kept = set().union(*(regions_of[index] for index in self._kept_chunks))
        for index, regions in enumerate(regions_of):
            if index not in self._kept_chunks:
                kept -= regions
        # This is a new list, since a relay may still serve from the old one.
        self._regions = list(self._regions)
        for region, tensors in enumerate(tensors_by_region(manifest)):
            local = self._local_regions[region]
            if region in kept and local is not None and self._can_stand_in(local, tensors):
                self._regions[region] = local
        for index in self._kept_chunks:
            local_parts = self._parts_in(self._local_regions, index, self.chunks.size(index))
            _copy(self._parts(index), local_parts or ())

    def discard(self) -> None:
        """Release the memory. Nothing may write to it after this call.

        A state that `state()` has already returned stays valid.
        """
        self._manifest = None
        self._regions = []
        self._memory = []
        self._local_regions = []
        self._local_by_layout = {}
        self._allocations = {}
        self._staging_buffers = {}

    def _check(self, peer_state: Mapping[str, object]) -> None:
        if self.expected is not None:
            check_fit(peer_state, self.expected, SAME_KEYS_UNDER)

    def _allocate_regions(self, manifest: Manifest) -> None:
        """Choose the memory that receives each of the peer's regions.

        It is the first of these that applies:

        1. Our own tensors, if they have the same layout and may be overwritten (`in_place`).
        2. The memory of an interrupted fetch.
        3. New memory on our GPU, if the peer has the tensors on its GPU, and we do not have them
           yet. An example is the state of an optimizer that has not stepped here.
        4. New host memory, because the GPU may have no room for a second copy of anything.
        """
        on_gpu = frozenset(manifest.on_gpu or ())
        layouts = list(zip(tensors_by_region(manifest), manifest.region_bytes, strict=True))
        # What does not fit is freed first, since there may be no room for two states.
        earlier = {key: self._allocations[key] for key in layouts if key in self._allocations}
        self._allocations.clear()
        self._is_continued = bool(earlier)
        for number, (tensors, size) in enumerate(layouts):
            candidate = self._local_by_layout.get(tensors)
            has_same_region = candidate is not None and size > 0 and candidate.numel() == size
            local = candidate if has_same_region else None
            self._local_regions.append(local)
            region = None
            if local is not None and self._in_place and self._can_stand_in(local, tensors):
                region = local
            elif (tensors, size) in earlier:
                region = earlier.pop((tensors, size))
            elif self._staging is not None and number in on_gpu and self._are_new(tensors):
                region = self._staging.allocate(size)  # None if the GPU is out of memory
            if region is None:
                region = torch.empty(size, dtype=torch.uint8, device="cpu")
            if region is not local:
                self._allocations[tensors, size] = region
            self._regions.append(region)
        is_staged = any(region.is_cuda for region in self._regions)
        self._memory = None if is_staged else [memory_of(region) for region in self._regions]

    def _can_stand_in(self, local: torch.Tensor, tensors: TensorsOfRegion) -> bool:
        """Return whether our own region can be the memory of the peer's `tensors`."""
        is_on_gpu = self._staging is not None and local.device == self._staging.device
        # `_tensor` makes views of the region, and torch counts a view's offset in elements. So a
        # region with float32 tensors, for example, must begin at a multiple of 4 bytes.
        itemsize = max((DTYPES[node.dtype].itemsize for node in tensors), default=1)
        is_aligned = int(local.storage_offset()) % itemsize == 0
        return (is_on_gpu or local.device.type == "cpu") and is_aligned

    def _are_new(self, tensors: TensorsOfRegion) -> bool:
        return not any(node.path in self._local_paths for node in tensors)

    def _parts(self, index: int) -> list[torch.Tensor]:
        """Return the slices of `_regions` that make up a chunk. They may be on the GPU."""
        return [self._regions[region][low:high] for region, low, high in self.chunks.pieces(index)]

    def _parts_in(
        self, regions: Sequence[torch.Tensor | None], index: int, max_bytes: int
    ) -> list[torch.Tensor] | None:
        """Return the first `max_bytes` bytes of the version of a chunk that these regions hold.

        Return None if the chunk covers a region that the joiner lacks, or lays out differently.
        """
        parts = []
        for region, low, high in self.chunks.pieces(index):
            local = regions[region]
            if local is None:
                return None
            if max_bytes > 0:
                parts.append(local[low : min(high, low + max_bytes)])
                max_bytes -= high - low
        return parts

    def _in_host_memory(self, parts: list[torch.Tensor]) -> list[memoryview]:
        """Return the parts' bytes in host memory."""
        if self._staging is not None and any(part.is_cuda for part in parts):
            parts = self._staging.download(parts)
        return [memory_of(part.cpu()) for part in parts]

    def _tensor(self, node: TensorNode) -> torch.Tensor:
        return view_of(self._regions[node.region], node)


def _copy(parts: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    for part, source in zip(parts, sources, strict=True):
        # A part that is our own memory already needs no copy.
        if part.data_ptr() != source.data_ptr():
            part.copy_(source)


def chunk_name(chunks: Chunks, tensors: Sequence[TensorsOfRegion], index: int) -> ChunkName:
    # Tied tensors share a region, and the first of them gives it its name.
    return tuple((tensors[region][0].path, low, high) for region, low, high in chunks.pieces(index))


def tensors_by_region(manifest: Manifest) -> list[TensorsOfRegion]:
    """Return the descriptions of the tensors in each region, with `region` set to 0 in all of them.

    Two manifests may give the same region different numbers. Without the numbers, two regions
    compare as equal if their tensors have the same layout.
    """
    found: list[list[TensorNode]] = [[] for _ in manifest.region_bytes]
    for node in manifest.tensors:
        found[node.region].append(msgspec.structs.replace(node, region=0))
    return [tuple(nodes) for nodes in found]
