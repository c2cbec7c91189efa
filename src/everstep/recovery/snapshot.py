"""A replica's state as it travels: manifest, payload in host memory, a digest per chunk.

What is in it are the live tensors themselves: nothing is copied, and whoever reads learns when they were about to
change. A reader believes a chunk only with its digest, and a digest is given away only after a look at `is_revoked`
that comes after the chunk was read; the owner revokes before it changes anything. So nobody waits for anybody, and no
torn chunk is ever taken for a sound one (the idea of a seqlock).
"""

import ctypes
import secrets
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

import msgspec
import torch
import xxhash

from everstep.errors import ConfigError
from everstep.recovery.layout import CHUNK_BYTES, as_bytes, lay_out
from everstep.recovery.manifest import CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, Chunks, Manifest, encode

# hashed and moved at a time: it stays in a core's cache, and the other end does not wait
BLOCK_BYTES = 512 << 10
SAMPLE_BYTES = 4 << 10


class Snapshot:
    """Live state as it was at one step boundary.

    `lend` runs on the training thread, after the optimizer of the step has ended. All else may run on any thread:
    digests are computed by who serves, once, and kept.
    """

    def __init__(self, manifest: Manifest, regions: Sequence[torch.Tensor]) -> None:
        """`regions`: a flat uint8 tensor for each of the manifest's, which may lie on one GPU."""
        self.id = secrets.token_hex(8)  # one copy, told apart from any other of the same step
        self.is_revoked = False
        self.manifest = manifest
        self.chunks = Chunks(manifest.region_bytes, manifest.chunk_bytes)
        self._regions = regions
        gpu = next((region.device for region in regions if region.is_cuda), None)
        self._copies = None if gpu is None else SideStream(gpu)
        self._memory = [memory_of(region) for region in regions] if gpu is None else []
        self._digests: list[bytes | None] = [None] * self.chunks.count

    @classmethod
    def lend(cls, state: Mapping[str, object], chunk_bytes: int = CHUNK_BYTES) -> "Snapshot":
        """Of `state`: a tree of dict, list, tuple, None, bool, int, float, str, bytes, tensors, numpy numbers.

        `revoke` it before any of that changes. Costs the memory of what is copied all the same: tensors with gaps,
        numpy values. Of a GPU's tensors only the chunks that are being served are in host memory. Raises ConfigError
        with the path of a value that cannot travel.
        """
        if not CHUNK_BYTES_MIN <= chunk_bytes <= CHUNK_BYTES_MAX:
            raise ConfigError(
                f"chunk_bytes={chunk_bytes}; use {CHUNK_BYTES_MIN} to {CHUNK_BYTES_MAX}"
            )
        manifest, sources = lay_out(state, chunk_bytes)
        regions = [as_bytes(source) for source in sources]
        gpu = next((region.device for region in regions if region.is_cuda), None)
        # Of a second GPU, which a process that trains on one hardly has, everything is copied here and now.
        return cls(manifest, [r if r.device in (gpu, _CPU) else r.cpu() for r in regions])

    def revoke(self) -> None:
        """From here on no chunk is vouched for. The owner's thread, before it changes what it lent."""
        self.is_revoked = True

    @cached_property
    def manifest_bytes(self) -> bytes:
        """The manifest as it travels, with its samples."""
        heads = [self._parts(index, SAMPLE_BYTES) for index in range(self.chunk_count)]
        if self._copies is not None:
            copied = self._copies.in_host_memory([part for head in heads for part in head])
            heads = [[next(copied) for _ in head] for head in heads]
        samples = b"".join(sample_of([memory_of(part) for part in head]) for head in heads)
        on_gpu = tuple(number for number, region in enumerate(self._regions) if region.is_cuda)
        return encode(msgspec.structs.replace(self.manifest, samples=samples, on_gpu=on_gpu))

    @property
    def total_bytes(self) -> int:
        return self.chunks.total_bytes

    @property
    def chunk_count(self) -> int:
        return self.chunks.count

    def chunk(self, index: int) -> list[memoryview]:
        """Its bytes, in as many pieces as they lie in."""
        if self._copies is None:
            return [
                self._memory[region][low:high] for region, low, high in self.chunks.pieces(index)
            ]
        return [memory_of(part) for part in self._copies.in_host_memory(self._parts(index))]

    def _parts(self, index: int, most: int = CHUNK_BYTES_MAX) -> list[torch.Tensor]:
        """Flat uint8 tensors, wherever they lie: the first `most` bytes of a chunk."""
        parts = []
        for region, low, high in self.chunks.pieces(index):
            if most > 0:
                parts.append(self._regions[region][low : min(high, low + most)])
                most -= high - low
        return parts

    def digest(self, index: int) -> bytes:
        """xxh3_64 of a chunk; not to be given away before a look at `is_revoked`."""
        known = self._digests[index]
        if known is None:
            known = self._digests[index] = digest_of(self.chunk(index))
        return known


class SideStream:
    """Copies a GPU's tensors, as they are when the work queued so far has ended, beside whatever is queued later.

    Through pinned memory, of which torch keeps what is freed. Made on the training thread; used by any.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._ready = torch.cuda.current_stream(device).record_event()

    def in_host_memory(self, parts: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
        """The same bytes; complete when it returns."""
        sizes = [part.numel() for part in parts]
        whole = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=True)
        copies = torch.split(whole, sizes)
        with torch.cuda.stream(self._stream):
            self._stream.wait_event(self._ready)
            for copy, part in zip(copies, parts, strict=True):
                copy.copy_(part, non_blocking=True)
            copied = self._stream.record_event()
        copied.synchronize()
        return iter(copies)


_CPU = torch.device("cpu")


def sample_of(pieces: list[memoryview]) -> bytes:
    """A digest of a chunk's first bytes: whoever has others there has another chunk."""
    sample = b"".join(piece[:SAMPLE_BYTES] for piece in pieces[:SAMPLE_BYTES])
    return xxhash.xxh3_64_digest(sample[:SAMPLE_BYTES])


def digest_of(pieces: list[memoryview]) -> bytes:
    computed = xxhash.xxh3_64()
    for piece in pieces:
        computed.update(piece)
    return computed.digest()


def blocks_of(pieces: list[memoryview]) -> Iterator[memoryview]:
    """The same bytes in order, BLOCK_BYTES at a time at most."""
    for piece in pieces:
        for at in range(0, len(piece), BLOCK_BYTES):
            yield piece[at : at + BLOCK_BYTES]


def memory_of(tensor: torch.Tensor) -> memoryview:
    """The memory of a contiguous uint8 CPU tensor, writable; keeps the tensor alive. Needs no numpy."""
    if tensor.numel() == 0:
        return memoryview(bytearray())
    array = (ctypes.c_ubyte * tensor.numel()).from_address(tensor.data_ptr())
    array._tensor = tensor  # type: ignore[attr-defined]
    return memoryview(array).cast("B")
