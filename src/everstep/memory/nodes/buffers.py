"""The files in memory that hold the parts of a checkpoint.

A worker gets the file of a Buffer from its agent (launcher/workers/memory_files.py). It fills the
file, and passes its descriptor back, so that the agent keeps the contents across restarts. A worker
that needs them later gets a HeldFile.
"""

import mmap
import os
from collections.abc import Callable
from typing import NamedTuple

import xxhash

from everstep.core.memory.parts import Contents
from everstep.memory.nodes import pages
from everstep.memory.nodes.pinning import PinnedFile
from everstep.net.memory_file import CHECKPOINT_FILE, allocated_bytes, memory_file

# A file is this much longer than its contents, whose size varies a little from save to save. Pages
# that were never written take no memory.
SLACK_BYTES = 4 << 20


def checksum(data: memoryview) -> int:
    # `update` releases the GIL, so the training thread keeps running.
    digest = xxhash.xxh3_64()
    digest.update(data)
    return digest.intdigest()


def new_file(_size: int) -> int:
    return memory_file(CHECKPOINT_FILE)


class Buffer:
    """A file that this process writes. It is reused, since new pages cost more than a copy."""

    def __init__(self, get_file: Callable[[int], int] = new_file) -> None:
        """`get_file` returns a descriptor for about that many bytes. The file may have any size."""
        self._get_file = get_file
        self.descriptor = -1
        self._mapping = memoryview(b"")
        # These are the bytes in use.
        self.data = self._mapping
        self.pinned = PinnedFile(self._mapping)

    def reserve(self, size: int) -> int:
        """Get a file for this size. Return how many bytes `resize` will have to allocate."""
        fits = size < len(self._mapping) <= size + 2 * SLACK_BYTES
        if self._mapping and not fits:
            self.free()
        if self.descriptor < 0:
            self.descriptor = self._get_file(size)
        return max(0, size - allocated_bytes(self.descriptor))

    def resize(self, size: int) -> None:
        """Make `data` this long, with undefined contents. The agent must hold no part in the file."""
        missing_bytes = self.reserve(size)
        if not self._mapping:
            os.ftruncate(self.descriptor, size + SLACK_BYTES)
            self._mapping = pages.map_file(self.descriptor, mmap.MAP_SHARED)
            pages.allocate(self._mapping[:size], existing_bytes=size - missing_bytes)
            self.pinned = PinnedFile(self._mapping)
        self.data = self._mapping[:size]

    def contents(self) -> Contents:
        return Contents(len(self.data), checksum(self.data))

    def free(self) -> None:
        """Release the memory, even if a DataLoader's worker has inherited the file."""
        if self.descriptor >= 0:
            os.ftruncate(self.descriptor, 0)
        self.close()

    def close(self) -> None:
        """Close the file in this process. Unlike `free`, this keeps its contents for the agent."""
        self.pinned.retire()
        if self.descriptor >= 0:
            os.close(self.descriptor)
        self.descriptor = -1
        self.data = self._mapping = memoryview(b"")
        self.pinned = PinnedFile(self._mapping)


class HeldFile(NamedTuple):
    """A file that the agent holds. Use it in a `with` block, which closes the descriptor."""

    descriptor: int
    contents: Contents

    def __enter__(self) -> HeldFile:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.descriptor)

    def map(self, flags: int = mmap.MAP_PRIVATE) -> memoryview:
        """Return the contents, which outlast the block. By default, writes do not reach the file."""
        return pages.map_file(self.descriptor, flags)[: self.contents.size]
