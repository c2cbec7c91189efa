"""Checks that every rank of a group can do what a save does, and that all see the same folder.

When a group starts, its rank 0 makes a subfolder, the *probe*, and goes through the calls of a save
in it. The other ranks look for the probe, and do the same. `Checkpointer.open` calls these
functions in turn. `start_id` is a random id of this start of the group, and names the probe.
"""

import contextlib
import errno
import logging

from everstep.errors import ConfigError
from everstep.storage.file_system import TEMPORARY_SUFFIX, Storage, StorageFailed, is_full

_WRONG_FOLDER_ERRORS = (
    PermissionError,
    NotADirectoryError,
    FileExistsError,
    FileNotFoundError,
    NotImplementedError,
)
# A file system answers with one of these if it has no such operation.
_UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EXDEV)
_CONTENT = b"Everstep checks that it can save here."

log = logging.getLogger("everstep")


def write_probe(storage: Storage, start_id: str, rank: int = 0) -> bool:
    """Make the calls of a save in the probe. Raises ConfigError if one of them fails.

    Return False if the storage is full, which does not keep the job from starting.
    """
    try:
        _rehearse(storage, _probe_name(start_id), rank)
    except StorageFailed as error:
        with contextlib.suppress(StorageFailed):
            _delete_files(storage, start_id, rank)
        cause = error.__cause__
        if is_full(cause):
            log.warning("the storage is full: %s", error)
            return False
        # A transient error raises StorageFailed. A wrong folder raises a plain ConfigError.
        is_unsupported = isinstance(cause, OSError) and cause.errno in _UNSUPPORTED
        is_wrong_folder = is_unsupported or isinstance(cause, _WRONG_FOLDER_ERRORS)
        error_type = ConfigError if is_wrong_folder else StorageFailed
        raise error_type(
            f"checkpoints cannot be written to {storage.url}: {cause or error}. Give a directory "
            "in which this process may write, rename, list and read files. For a bucket that is "
            "mounted as a directory, give its URL instead, such as s3://bucket/run"
        ) from error
    return True


def _rehearse(storage: Storage, folder: str, rank: int) -> None:
    """Write one file as data is written, and one as an index is. List them, and read a range."""
    data, index = _file_names(rank)
    storage.write(f"{folder}/{data}", lambda file: file.write(_CONTENT))
    storage.put(f"{folder}/{index}", _CONTENT)
    sizes = storage.list(folder)
    are_listed = sizes.get(data) == sizes.get(index) == len(_CONTENT)
    if not are_listed or storage.read(f"{folder}/{data}", 1, 2) is None:
        raise StorageFailed("a file that was just written could not be read back unchanged")


def find_probe(storage: Storage, start_id: str, *, rank: int, leader_url: str) -> Storage:
    """Return the storage in which this rank sees the probe: its own, or else the one of rank 0.

    Raises ConfigError if it sees the probe in neither, or cannot save there.
    """
    storage = _storage_with(_probe_name(start_id), storage, rank, leader_url)
    if write_probe(storage, start_id, rank):
        delete_probe(storage, start_id, rank)
    return storage


def _storage_with(probe: str, storage: Storage, rank: int, leader_url: str) -> Storage:
    """Return `storage` if it has the probe, or else the storage of rank 0, at `leader_url`."""
    if probe in storage.list():
        return storage
    leader_storage = Storage(leader_url, storage.retry_s)
    leader_storage.open()
    if probe not in leader_storage.list():
        raise ConfigError(
            f"rank {rank} does not see what rank 0 writes into {leader_url}. The ranks "
            "of a replica group write one checkpoint together: give them a directory on a shared "
            "file system, or a URL such as s3://bucket/run"
        )
    log.warning(
        "the ranks of this group specify different directories for checkpoints: %s on rank %d, %s "
        "on rank 0. The directory of rank 0 is used. A directory whose name contains the current "
        "time will not be found after a restart",
        storage.url,
        rank,
        leader_url,
    )
    return leader_storage


def delete_probe(storage: Storage, start_id: str, rank: int = 0) -> None:
    """Delete this rank's part of the probe. A job can save without deleting, so only warn."""
    try:
        _delete_files(storage, start_id, rank)
    except StorageFailed as error:
        log.warning("%s. If this persists, old checkpoints will pile up", error)


def _delete_files(storage: Storage, start_id: str, rank: int) -> None:
    """Delete this rank's files, even unfinished ones. Rank 0 also deletes the empty probe."""
    folder = _probe_name(start_id)
    for file in storage.list(folder):
        if file.removesuffix(TEMPORARY_SUFFIX) in _file_names(rank):
            storage.delete(f"{folder}/{file}")
    if rank == 0:
        storage.delete_if_empty(folder)


def _probe_name(start_id: str) -> str:
    return f".probe-{start_id}"


def _file_names(rank: int) -> tuple[str, str]:
    return f"data-{rank}", f"index-{rank}"
