"""Writes a file of the script or of a trainer so that a reader finds it complete, or the old one."""

import contextlib
import errno
import glob
import os
import secrets
import shutil
from collections.abc import Callable
from pathlib import Path

import torch

from everstep.net.file_sync import sync_file


def replace_when_complete(
    path: str, write: Callable[[str], object], rename: Callable[[str, str], object] = os.replace
) -> None:
    """Have `write` make a file beside `path`, and rename that. A link at `path` is not followed."""
    folder, name = os.path.split(path)
    # A writer that was taken for dead may still be running, so each has a file of its own.
    for earlier in Path(folder).glob(f".{glob.escape(name)}.{'[0-9a-f]' * 8}.partial"):
        earlier.unlink(missing_ok=True)
    partial = os.path.join(folder, f".{name}.{secrets.token_hex(4)}.partial")
    try:
        write(partial)
        try:
            rename(partial, path)
        except OSError as error:
            # Some mounts of object stores cannot rename. They show a file only once it is closed.
            if error.errno not in (errno.ENOSYS, errno.EOPNOTSUPP):
                raise
            shutil.copyfile(partial, path)
    finally:
        with contextlib.suppress(OSError):
            os.remove(partial)


def save_whole(state: object, path: str | os.PathLike[str]) -> None:
    """Do as `torch.save`, which also follows a link."""

    def write(partial: str) -> None:
        with open(partial, "wb") as file:
            torch.save(state, file)
            file.flush()
            sync_file(file.fileno())

    replace_when_complete(os.path.realpath(path), write)
