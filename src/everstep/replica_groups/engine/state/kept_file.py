"""The file in which an agent keeps one rank's final state (engine/loop/final_state.py).

The worker writes it in host memory, where it outlives the process. If the job ends with its work
unfinished, the agent has it written as a checkpoint.

After a header come the Facts, the state's manifest, and the bytes of its tensors
(state/manifest.py). The header is written last, so a file whose writer was killed counts as
empty. The file lives only as long as its agent, so no later release has to read it.
"""

import mmap
import os
import struct
from collections.abc import Callable

import msgspec
import torch

from everstep.state.layout import view_of
from everstep.state.manifest import Limits, ShardedNode, build, decode
from everstep.state.snapshot import Snapshot

# The header says where the state begins, and has the sizes of its Facts and its manifest.
_HEADER = struct.Struct("<QQQ")
_ALIGNMENT = 64


class Box(msgspec.Struct, frozen=True, array_like=True):
    """Where a rank's part lies within a sharded tensor of this shape."""

    shape: tuple[int, ...]
    offsets: tuple[int, ...]


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """What a checkpoint needs to know, besides the state."""

    step: int
    history: str
    # A checkpoint is made of the files of the group's first `writers` ranks.
    rank: int
    writers: int
    # Where this rank's part lies within each sharded tensor.
    boxes: dict[str, Box]
    # A converted script of release 0.10 sets these two, if the file has only the parts that belong
    # to rank 0. Its agent has the file written by the release that is installed by then.
    own_parts: tuple[str, ...] = ()
    is_partial: bool = False


class KeptFile:
    """Writes and reads the file that holds one rank's final state."""

    def __init__(self, path: str) -> None:
        self._path = path
        # The script's tensors may lie in these first bytes, so they are never written again.
        self._mapped_bytes = 0

    def write(self, facts: Facts, snapshot: Snapshot) -> None:
        """Replace the state. Raises OSError."""
        start = max(_HEADER.size, self._mapped_bytes)
        encoded = msgspec.msgpack.encode(facts)
        manifest = snapshot.manifest_bytes
        starts = _region_starts(
            start + len(encoded) + len(manifest), snapshot.manifest.region_bytes
        )
        self.clear()
        with open(self._path, "r+b") as file:
            file.seek(start)
            file.write(encoded + manifest)
            for index in range(snapshot.chunk_count):
                places = snapshot.chunks.pieces(index)
                for (region, low, _), piece in zip(places, snapshot.chunk(index), strict=True):
                    file.seek(starts[region] + low)
                    file.write(piece)
            file.seek(0)
            file.write(_HEADER.pack(start, len(encoded), len(manifest)))

    def clear(self) -> None:
        os.truncate(self._path, self._mapped_bytes)
        if self._mapped_bytes:
            with open(self._path, "r+b") as file:
                file.write(bytes(_HEADER.size))

    def facts(self) -> Facts | None:
        """Return the Facts of the saved state, or None if the file has no state."""
        start, facts_bytes, _ = self._header()
        if not start:
            return None
        return msgspec.msgpack.decode(self._bytes_at(start, facts_bytes), type=Facts)

    def read(
        self, make_sharded: Callable[[ShardedNode, object], object]
    ) -> tuple[dict[str, object], bytes]:
        """Return the state and its tree. `make_sharded` makes a DTensor of its local part.

        The tensors share the file's memory until they are written to, so they take none of their
        own, however many ranks read them.
        """
        start, facts_bytes, manifest_bytes = self._header()
        encoded = self._bytes_at(start + facts_bytes, manifest_bytes)
        manifest = decode(encoded, Limits(manifest_bytes=manifest_bytes))
        starts = _region_starts(start + facts_bytes + manifest_bytes, manifest.region_bytes)
        with open(self._path, "rb") as file:
            memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        self._mapped_bytes = len(memory)
        regions = [
            torch.frombuffer(memory, dtype=torch.uint8, count=size, offset=at)
            if size
            else torch.empty(0, dtype=torch.uint8, device="cpu")
            for at, size in zip(starts, manifest.region_bytes, strict=True)
        ]
        state = build(manifest, lambda node: view_of(regions[node.region], node), make_sharded)
        return state, manifest.tree

    def _header(self) -> tuple[int, ...]:
        return _HEADER.unpack(self._bytes_at(0, _HEADER.size).ljust(_HEADER.size, b"\0"))

    def _bytes_at(self, start: int, size: int) -> bytes:
        with open(self._path, "rb") as file:
            file.seek(start)
            return file.read(size)


def _region_starts(start: int, sizes: tuple[int, ...]) -> list[int]:
    starts = []
    for size in sizes:
        start += -start % _ALIGNMENT
        starts.append(start)
        start += size
    return starts
