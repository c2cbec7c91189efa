"""Keeps an export's tensors in temporary files, so that the model need not fit in memory.

Each rank has a piece of every tensor, so no tensor is whole before the last rank is read. Reading
tensor by tensor instead would need the descriptions of all ranks in memory at once.

A file is mapped and deleted at once. The kernel keeps its pages in memory while there is room, and
frees its space when its tensors are dropped or the process ends.
"""

import os
import tempfile

import torch

from everstep.errors import ConfigError
from everstep.state.snapshot import memory_of

# A process may map only about 65,000 files, so tensors share them. A shared file has an eighth of
# what was allocated before it, within these limits. That wastes little room for any model's size.
_SHARED_BYTES_MIN = 1 << 20
_SHARED_BYTES_MAX = 1 << 30
_FRACTION = 8
_ALIGNMENT_BYTES = 64


class Scratch:
    """Allocates tensors in a directory's temporary files."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._allocated_bytes = 0
        # This is the unused end of the newest shared file.
        self._free = memoryview(b"")

    def allocate(self, size: int) -> torch.Tensor:
        """Return an uninitialized uint8 tensor. Raise ConfigError if there is no room for it."""
        if not size:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        self._allocated_bytes += size
        if size > len(self._free):
            shared_bytes = self._allocated_bytes // _FRACTION
            shared_bytes = min(max(shared_bytes, _SHARED_BYTES_MIN), _SHARED_BYTES_MAX)
            if size > shared_bytes // _FRACTION:
                return self._new_file(size)
            self._free = memory_of(self._new_file(shared_bytes))
        # Unlike a slice of a tensor, this has a storage of its own, which torch.save() writes whole.
        tensor = torch.frombuffer(self._free, dtype=torch.uint8, count=size)
        self._free = self._free[size + -size % _ALIGNMENT_BYTES :]
        return tensor

    def _new_file(self, size: int) -> torch.Tensor:
        try:
            with tempfile.NamedTemporaryFile(
                dir=self._directory, prefix=".everstep-export-"
            ) as file:
                # Without reserved space, a full disk would kill the process with SIGBUS.
                os.posix_fallocate(file.fileno(), 0, size)
                return torch.from_file(file.name, shared=True, size=size, dtype=torch.uint8)
        except (OSError, RuntimeError) as error:
            raise ConfigError(
                f"{self._directory} cannot hold the export's temporary files: {error}. With "
                "--scratch, name a directory on a disk that has room for the export"
            ) from error
