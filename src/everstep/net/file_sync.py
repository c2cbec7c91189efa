"""Flushes a file or a folder to its disk or network file system, for journals and checkpoints."""

import errno
import os
from pathlib import Path


def sync_file(descriptor: int) -> None:
    """Make what was written to the descriptor survive a loss of power."""
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some mounted file systems write synchronously, and refuse this call.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
            raise


def sync_folder(path: str | Path) -> None:
    """Make the names in a folder survive a loss of power."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
