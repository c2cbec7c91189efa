"""A donor's state, ready to be sent to a joiner in a live recovery.

Its *manifest* describes the state without the tensors' bytes. Those are sent in chunks, which are
cut from *regions*: the memory of one tensor, or of several that overlap.

A snapshot serves the live tensors, and copies only a few kinds of values (see `lend`). These rules
keep a reader from accepting a chunk that changed while it was read (the idea of a seqlock):

- The owner revokes the snapshot before it changes any tensor.
- Whoever serves a chunk reads it, then checks `is_revoked`, and only then sends its digest.
- A joiner accepts a chunk only with its digest.

So the owner and the readers need no lock, and never block each other.
"""

import ctypes
import secrets
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property

import msgspec
import torch
import xxhash

from everstep.errors import ConfigError
from everstep.state.layout import CHUNK_BYTES, as_bytes, in_order, lay_out
from everstep.state.manifest import CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, Chunks, Manifest, encode
from everstep.torch_private.streams import OnStream

# How many bytes are hashed and moved at a time. They stay in a core's cache, and the other end does
# not have to wait for a whole chunk.
BLOCK_BYTES = 512 << 10
# A chunk's sample covers this many bytes (see `sample_of`).
SAMPLE_BYTES = 4 << 10
_CPU = torch.device("cpu")


class Snapshot:
    """A donor's state at one step boundary, which a transport sends.

    It has `total_bytes` bytes in `chunk_count` chunks. `is_revoked` becomes True before the donor
    changes the state.

    `lend` runs on the training thread, after the step's optimizer has finished. All other methods
    may run on any thread. A chunk's digest is computed by the first call of `digest`, and is then
    kept.
    """

    def __init__(self, manifest: Manifest, regions: Sequence[torch.Tensor]) -> None:
        """`regions` has a flat uint8 tensor for each region of the manifest.

        Each region is on the CPU or on a GPU, and all those on a GPU are on the same one.
        """
        # The id tells this snapshot from any other of the same step.
        self.id = secrets.token_hex(8)
        self.is_revoked = False
        self.manifest = manifest
        self.chunks = Chunks(manifest.region_bytes, manifest.chunk_bytes)
        self._regions = regions
        gpu = next((region.device for region in regions if region.is_cuda), None)
        self._gpu_copier = None if gpu is None else SideStream(gpu)
        # These views are used only if every region is on the CPU.
        self._memory = [memory_of(region) for region in regions] if gpu is None else []
        self._digests: list[bytes | None] = [None] * self.chunks.count

    @classmethod
    def lend(
        cls,
        state: Mapping[str, object],
        chunk_bytes: int = CHUNK_BYTES,
        *,
        trained: Collection[int] = (),
    ) -> Snapshot:
        """Return a snapshot of `state`. Call `revoke` before anything in the state changes.

        `state` is a tree of dict, list, tuple, None, bool, int, float, str, bytes, tensors and
        numpy numbers. For any other value this raises ConfigError with its path.

        These are copied now, and cost memory: plain and numpy values, tensors with gaps (such as a
        matrix column), conjugated or negated views, and tensors on a second GPU. Any other GPU
        tensor is copied to the host chunk by chunk, as it is served.

        `trained` has the addresses of the tensors that each step changes. They are sent first. So
        small frozen tensors share their chunks with each other, and a joiner can skip those.
        """
        if not CHUNK_BYTES_MIN <= chunk_bytes <= CHUNK_BYTES_MAX:
            raise ConfigError(
                f"chunk_bytes={chunk_bytes} must be from {CHUNK_BYTES_MIN} to {CHUNK_BYTES_MAX}"
            )
        manifest, sources = lay_out(state, chunk_bytes)
        if trained:
            order = sorted(range(len(sources)), key=lambda n: sources[n].data_ptr() not in trained)
            manifest, sources = in_order(manifest, sources, order)
        regions = [as_bytes(source) for source in sources]
        gpu = next((region.device for region in regions if region.is_cuda), None)
        # Tensors on a second GPU are copied to the host now. Few processes use more than one GPU.
        return cls(
            manifest,
            [region if region.device in (gpu, _CPU) else region.cpu() for region in regions],
        )

    def revoke(self) -> None:
        """Stop digests from being sent. The owner calls this before it changes any tensor."""
        self.is_revoked = True

    @cached_property
    def manifest_bytes(self) -> bytes:
        """The encoded manifest, which describes the state. Pass it to `Arrival.begin`."""
        # A head is the first SAMPLE_BYTES bytes of one chunk, as a list of tensors.
        heads = [self._parts(index, SAMPLE_BYTES) for index in range(self.chunk_count)]
        if self._gpu_copier is not None:
            # Copy all heads to the host in one go, and then split the copies up by chunk again.
            copied = self._gpu_copier.in_host_memory([part for head in heads for part in head])
            heads = [[next(copied) for _ in head] for head in heads]
        samples = b"".join(sample_of([memory_of(part) for part in head]) for head in heads)
        return encode(msgspec.structs.replace(self.manifest, samples=samples))

    @property
    def total_bytes(self) -> int:
        return self.chunks.total_bytes

    @property
    def chunk_count(self) -> int:
        return self.chunks.count

    def chunk(self, index: int) -> list[memoryview]:
        """Return the chunk's bytes, as one memoryview for each region that the chunk covers."""
        if self._gpu_copier is None:
            return [
                self._memory[region][low:high] for region, low, high in self.chunks.pieces(index)
            ]
        return [memory_of(part) for part in self._gpu_copier.in_host_memory(self._parts(index))]

    def _parts(self, index: int, max_bytes: int = CHUNK_BYTES_MAX) -> list[torch.Tensor]:
        """Return a chunk's first `max_bytes` bytes as flat uint8 views, on the CPU or the GPU.

        The list has one view, or *part*, for each region that those bytes lie in.
        """
        parts = []
        bytes_left = max_bytes
        for region, low, high in self.chunks.pieces(index):
            if bytes_left > 0:
                parts.append(self._regions[region][low : min(high, low + bytes_left)])
                bytes_left -= high - low
        return parts

    def digest(self, index: int) -> bytes:
        """Return the chunk's xxh3_64. Check `is_revoked` before you send it."""
        digest = self._digests[index]
        if digest is None:
            digest = self._digests[index] = digest_of(self.chunk(index))
        return digest


class SideStream:
    """Copies a GPU's tensors to the host, on a stream of its own.

    The copies wait for the work that was queued when this object was made, and run concurrently
    with all later work. They go through pinned memory, which torch reuses once it is freed. Make
    the object on the training thread. Any thread may use it.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._ready = torch.cuda.current_stream(device).record_event()

    def in_host_memory(self, parts: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
        """Return copies of the parts in host memory. They are complete when this returns."""
        sizes = [part.numel() for part in parts]
        whole = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=True)
        copies = torch.split(whole, sizes)
        with OnStream(self._stream):
            self._stream.wait_event(self._ready)
            for copy, part in zip(copies, parts, strict=True):
                copy.copy_(part, non_blocking=True)
            copied = self._stream.record_event()
        copied.synchronize()
        return iter(copies)


def sample_of(pieces: list[memoryview]) -> bytes:
    """Return the digest of a chunk's first bytes. If two samples differ, so do the chunks."""
    # Each piece has at least one byte, so the first SAMPLE_BYTES pieces are always enough.
    sample = b"".join(piece[:SAMPLE_BYTES] for piece in pieces[:SAMPLE_BYTES])
    return xxhash.xxh3_64_digest(sample[:SAMPLE_BYTES])


def digest_of(pieces: list[memoryview]) -> bytes:
    computed = xxhash.xxh3_64()
    for piece in pieces:
        computed.update(piece)
    return computed.digest()


def blocks_of(pieces: list[memoryview]) -> Iterator[memoryview]:
    """Yield the same bytes in order, in blocks of at most BLOCK_BYTES."""
    for piece in pieces:
        for start in range(0, len(piece), BLOCK_BYTES):
            yield piece[start : start + BLOCK_BYTES]


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Return the writable memory of a contiguous uint8 tensor on the CPU, without numpy.

    The view keeps the tensor alive.
    """
    if tensor.numel() == 0:
        return memoryview(bytearray())
    array = (ctypes.c_ubyte * tensor.numel()).from_address(tensor.data_ptr())
    array._tensor = tensor  # type: ignore[attr-defined]
    return memoryview(array).cast("B")
