"""Checks before a training begins that the storage allows a save, and that all nodes share it.

Rank 0 makes a subfolder, the *probe*, and goes through the calls of a save in it. The other ranks
look for the probe, and do the same. `start_id` is a random id of this start, and names the probe.
"""

import contextlib
import logging
import time
from collections.abc import Callable

from everstep.errors import ConfigError
from everstep.storage.buckets.pieces import PIECE_BYTES_MIN
from everstep.storage.file_system import RETRY_S, TEMPORARY_SUFFIX, Storage, StorageFailed, is_full

# NFS may remember for a minute that a name was missing.
VISIBLE_WITHIN_S = 65.0
POLL_S = 0.2

_CONTENT = b"Everstep checks that it can save here."
_NOT_READ_BACK = "a file that was just written could not be read back unchanged"

log = logging.getLogger("everstep")


def write_probe(storage: Storage, start_id: str, rank: int = 0) -> bool:
    """Make the calls of an es.Checkpointer's save in the probe. Return False if the storage is full.

    Raises StorageFailed for a transient error, and a plain ConfigError for a permanent one.
    """

    def write(data: str, index: str) -> None:
        storage.write(data, lambda file: file.write(_CONTENT))
        storage.put(index, _CONTENT)

    remedy = (
        "Give a directory in which this process may write, rename, list and read files. For a "
        "bucket that is mounted as a directory, give its URL instead, such as s3://bucket/run"
    )
    return _rehearse(storage, start_id, rank, write, len(_CONTENT), remedy)


def create_probe(storage: Storage, start_id: str, *, is_large: bool) -> bool:
    """Like `write_probe`, for es.MemoryCheckpointer, which renames nothing and must delete.

    A storage may accept small files, and fail at an upload in several pieces. `is_large` tries one,
    with two full pieces and a shorter one, as a checkpoint's files have.
    """
    blocks = [_CONTENT, bytes(2 * PIECE_BYTES_MIN)] if is_large else [_CONTENT]
    size = sum(map(len, blocks))

    def write(data: str, index: str) -> None:
        storage.make_root()
        storage.create(data, lambda: blocks, size)
        storage.create_if_missing(index, _CONTENT)
        storage.create_empty(index + TEMPORARY_SUFFIX)
        storage.delete(index + TEMPORARY_SUFFIX)

    remedy = (
        "Pass a directory that all nodes can write to. They create, list, read and delete files"
    )
    return _rehearse(storage, start_id, 0, write, size, remedy)


def _rehearse(
    storage: Storage,
    start_id: str,
    rank: int,
    write: Callable[[str, str], None],
    data_bytes: int,
    remedy: str,
) -> bool:
    """Have `write` write one file as data is, and one as an index is. List them, and read a range."""
    folder = _probe_name(start_id)
    data, index = _file_names(rank)
    try:
        write(f"{folder}/{data}", f"{folder}/{index}")
        sizes = storage.list(folder)
        are_listed = (sizes.get(data), sizes.get(index)) == (data_bytes, len(_CONTENT))
        if not are_listed or storage.read(f"{folder}/{data}", 1, 2) is None:
            raise StorageFailed(_NOT_READ_BACK)
    except StorageFailed as error:
        cause = error.__cause__
        with contextlib.suppress(StorageFailed):
            _delete_files(storage.with_retries(min(storage.retry_s, RETRY_S)), start_id, rank)
        if is_full(cause):
            log.warning("the storage is full: %s", error)
            return False
        error_type = ConfigError if error.is_permanent else StorageFailed
        raise error_type(
            f"checkpoints cannot be written to {storage.url}: {cause or error}. {remedy}"
        ) from error
    return True


def sees_probe(storage: Storage, start_id: str, within_s: float = VISIBLE_WITHIN_S) -> bool:
    """Wait until this node sees the probe that another has written. Return False if it does not."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            if _probe_name(start_id) in storage.with_retries(VISIBLE_WITHIN_S).names():
                return True
        except StorageFailed as error:
            # This node lacks the directory itself.
            if storage.is_local and isinstance(error.__cause__, FileNotFoundError):
                return False
            raise
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)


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
    leader_storage = Storage(leader_url, storage.retry_s).open()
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
