"""The calls to a mounted file system: a disk, NFS, or a bucket behind FUSE. They raise OSError."""

import contextlib
import io
import os
from collections.abc import Iterable
from pathlib import Path

from everstep.net.file_sync import sync_file, sync_folder

# The writeback of a file is started whenever this much more has been written.
WRITEBACK_BYTES = 32 << 20


def make_folders(root: str, folder: str) -> list[str]:
    """Make a folder below `root`, which must exist. Return all folders from `root` down to it."""
    paths = [root]
    for word in filter(None, folder.split("/")):
        paths.append(os.path.join(paths[-1], word))
        with contextlib.suppress(FileExistsError):
            os.mkdir(paths[-1])
    return paths


def create(root: str, name: str, blocks: Iterable[bytes], *, is_durable: bool) -> None:
    """Write a new file from its start to its end. Delete it again if that fails."""
    folders = make_folders(root, os.path.dirname(name))
    path = os.path.join(root, name)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
    try:
        try:
            cached_bytes = 0
            for block in blocks:
                remaining = memoryview(block)
                while remaining:
                    remaining = remaining[os.write(descriptor, remaining) :]
                cached_bytes += len(block)
                if cached_bytes >= WRITEBACK_BYTES:
                    # This also frees the page cache of what is written back already.
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
                    cached_bytes = 0
            if is_durable:
                sync_file(descriptor)
        finally:
            # A mounted bucket uploads the file now, and reports its errors here.
            os.close(descriptor)
        for folder in folders if is_durable else ():
            sync_folder(folder)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(path)
        raise


def names(path: str) -> set[str]:
    try:
        return set(os.listdir(path))
    except FileNotFoundError:
        _forget_missing_names(path)
        return set(os.listdir(path))


def open_for_reading(path: str) -> io.BufferedReader:
    try:
        return open(path, "rb")
    except FileNotFoundError:
        _forget_missing_names(path)
        return open(path, "rb")


def read_into(path: str, start: int, target: memoryview) -> None:
    with open_for_reading(path) as file:
        file.seek(start)
        if file.readinto(target) != len(target):
            raise OSError(f"{path} has ended early")


def _forget_missing_names(path: str) -> None:
    """Open each folder above `path`, which makes an NFS client ask its server again.

    Otherwise it remembers for up to a minute that a name was missing.
    """
    for folder in reversed(Path(path).parents):
        with contextlib.suppress(OSError):
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
