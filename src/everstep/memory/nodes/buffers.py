"""The files in memory that hold the parts of a checkpoint.

A worker writes a Buffer, and passes its descriptor to the agent, which keeps the file alive across
restarts. A worker that needs the file later gets it back as a HeldFile.
"""

import ctypes
import mmap
import os
import time
from typing import NamedTuple

import torch
import xxhash

from everstep.core.memory.parts import Contents
from everstep.memory.nodes import pinning
from everstep.net.memory_file import memory_file

# A file is this much longer than its contents, whose size varies a little from save to save. Pages
# that were never written take no memory.
SLACK_BYTES = 4 << 20
_MADV_POPULATE_WRITE = 23


def checksum(data: memoryview) -> int:
    # `update` releases the GIL, so the training thread keeps running.
    digest = xxhash.xxh3_64()
    digest.update(data)
    return digest.intdigest()


def _allocate_pages(mapping: memoryview, size: int) -> None:
    """Allocate the first `size` bytes of a new file, without holding the GIL."""
    start = ctypes.byref(ctypes.c_char.from_buffer(mapping))
    # This is faster than a page fault for each page, but needs Linux 5.14.
    if ctypes.CDLL(None).madvise(start, ctypes.c_size_t(size), _MADV_POPULATE_WRITE) != 0:
        ctypes.memset(start, 0, size)


class Buffer:
    """A file that this process writes. It is reused, since new pages cost more than a copy."""

    def __init__(self) -> None:
        self.descriptor = -1
        self._mapping = memoryview(b"")
        # These are the bytes in use.
        self.data = self._mapping
        self._has_tried_pinning = False

    def resize(self, size: int) -> None:
        """Make `data` this long, with undefined contents. The agent must not hold the file."""
        if not size < len(self._mapping) <= size + 2 * SLACK_BYTES:
            self.free()
            self.descriptor = memory_file("everstep-checkpoint")
            os.ftruncate(self.descriptor, size + SLACK_BYTES)
            self._mapping = memoryview(mmap.mmap(self.descriptor, 0))
            _allocate_pages(self._mapping, size)
        self.data = self._mapping[:size]

    def pin(self, gpu: torch.device) -> float:
        """Prepare for copies from a GPU, once for each file. Return the seconds that it took."""
        if self._has_tried_pinning:
            return 0.0
        self._has_tried_pinning = True
        began_at = time.monotonic()
        pinning.pin(self._mapping, gpu)
        return time.monotonic() - began_at

    def contents(self) -> Contents:
        return Contents(len(self.data), checksum(self.data))

    def free(self) -> None:
        """Release the memory, even if a DataLoader's worker has inherited the file."""
        pinning.unpin(self._mapping)
        if self.descriptor >= 0:
            os.ftruncate(self.descriptor, 0)
        self.close()

    def close(self) -> None:
        """Close the file in this process. Unlike `free`, this keeps its contents for the agent."""
        pinning.unpin(self._mapping)
        self._has_tried_pinning = False
        if self.descriptor >= 0:
            os.close(self.descriptor)
        self.descriptor = -1
        self.data = self._mapping = memoryview(b"")


class HeldFile(NamedTuple):
    """A file that the agent holds. Use it in a `with` block, which closes the descriptor."""

    descriptor: int
    contents: Contents

    def __enter__(self) -> "HeldFile":
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.descriptor)

    def map(self) -> memoryview:
        """Return the contents. They stay valid after the block, and writes do not reach the file."""
        mapping = mmap.mmap(self.descriptor, 0, access=mmap.ACCESS_COPY)
        return memoryview(mapping)[: self.contents.size]
