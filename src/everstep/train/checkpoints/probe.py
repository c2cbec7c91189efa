"""Checks that a job's checkpoint folder is writable, and that all ranks of a group see it.

When a group starts, its rank 0 writes an empty file, the *probe*, and the other ranks look for it.
`Checkpointer.open` calls these functions in turn. `start_id` is a random id of this start of the
group, and names the file.
"""

import contextlib
import logging

from everstep.errors import ConfigError
from everstep.train.checkpoints.storage import Storage, StorageFailed, is_full

_WRONG_FOLDER_ERRORS = (PermissionError, NotADirectoryError, FileExistsError, FileNotFoundError)

log = logging.getLogger("everstep")


def write_probe(storage: Storage, start_id: str) -> bool:
    """Write an empty file to check that the folder is writable.

    Return False if the storage is full, which does not keep the job from starting.
    """
    try:
        storage.write(_probe_name(start_id), lambda _: None)
    except StorageFailed as error:
        if is_full(error.__cause__):
            log.warning("the storage is full: %s", error)
            return False
        # The type of the error decides whether `everstep run` restarts this group. An outage
        # may pass, so it raises StorageFailed, which allows a restart. A restart cannot fix a
        # wrong folder, so that raises a plain ConfigError.
        is_wrong_folder = isinstance(error.__cause__, _WRONG_FOLDER_ERRORS)
        error_type = ConfigError if is_wrong_folder else StorageFailed
        raise error_type(
            f"checkpoints cannot be written to {storage.url}: {error.__cause__}. Give a "
            "folder that this process may write to"
        ) from error
    return True


def find_probe(storage: Storage, start_id: str, *, rank: int, leader_url: str) -> Storage:
    """Return the storage in which this rank sees the probe: its own, or else the one of rank 0.

    Raises ConfigError if it sees the probe in neither.
    """
    probe = _probe_name(start_id)
    if probe in storage.list():
        return storage
    leader_storage = Storage(leader_url, storage.retry_s)
    leader_storage.open()
    if probe not in leader_storage.list():
        raise ConfigError(
            f"rank {rank} does not see what rank 0 writes into {leader_url}. The ranks "
            "of a replica group write one checkpoint together: give them a folder on a shared "
            "file system, or a URL such as s3://bucket/run"
        )
    log.warning(
        "the ranks of this group name different folders for checkpoints: %s on rank %d, %s on "
        "rank 0. The folder of rank 0 is used. A folder whose name contains the current time "
        "will not be found at the next start",
        storage.url,
        rank,
        leader_url,
    )
    return leader_storage


def delete_probe(storage: Storage, start_id: str) -> None:
    with contextlib.suppress(StorageFailed):
        storage.delete(_probe_name(start_id))


def _probe_name(start_id: str) -> str:
    return f".probe-{start_id}"
