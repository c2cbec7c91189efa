"""Keeps an export's large tensors in temporary files, so that the model need not fit in memory.

Each rank has a piece of every tensor, so no tensor is whole before the last rank is read. Reading
tensor by tensor instead would need the descriptions of all ranks in memory at once.

A file is mapped and deleted at once. The kernel keeps its pages in memory while there is room, and
frees its space when the tensor is dropped or the process ends.
"""

import os
import tempfile

import torch

from everstep.errors import ConfigError

# Smaller tensors stay in memory, since a process may map only about 65,000 files.
FILE_BYTES_MIN = 1 << 20


def allocate_in(directory: str, size: int) -> torch.Tensor:
    """Return an uninitialized uint8 tensor. Raise ConfigError if the directory cannot hold it."""
    if size < FILE_BYTES_MIN:
        return torch.empty(size, dtype=torch.uint8, device="cpu")
    try:
        with tempfile.NamedTemporaryFile(dir=directory, prefix=".everstep-export-") as file:
            # Without reserved space, a full disk would kill the process with SIGBUS.
            os.posix_fallocate(file.fileno(), 0, size)
            return torch.from_file(file.name, shared=True, size=size, dtype=torch.uint8)
    except (OSError, RuntimeError) as error:
        raise ConfigError(
            f"{directory} cannot hold the export's temporary files: {error}. With --scratch, name "
            "a directory on a disk that has room for the export"
        ) from error
