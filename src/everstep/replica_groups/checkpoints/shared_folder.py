"""Checks, before a job's first step, that all its replica groups see one checkpoint folder.

Whichever group is the first writes the checkpoints. With a folder on each node, a later job would
resume from whatever its nodes happen to have. So the first member writes a probe, and the others
look for it.
"""

import contextlib
import os
from collections.abc import Mapping

from everstep.core.url_logins import without_login
from everstep.errors import JobRefused, StepInterrupted
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.storage import probe
from everstep.storage.file_system import Storage, StorageFailed

# The name of these operations. Members compare it, and error messages may show it.
_OPERATION = "the check of the checkpoints' directory"
_NOT_SHARED = (
    "the replica groups do not share their directory for checkpoints: group {other} does not see "
    "in {other_url} what group {first} writes into {first_url}. Give all groups one fixed "
    "directory on a shared file system, or a URL such as s3://bucket/run"
)


def check(
    storage: Storage, probe_id: str, folders: Mapping[str, str], members: ProcessGroupWithVotes
) -> None:
    """Raise JobRefused on all members if one of them does not see the first member's folder.

    `folders` has each member's URL by its group's name, in the members' order. A storage that is
    full or fails proves nothing, and passes. Raises StepInterrupted if a member fails.
    """
    groups = list(folders)
    urls = list(folders.values())
    if len(set(urls)) == 1 and not storage.is_local:
        return
    is_first = members.rank == 0
    has_probe = False
    try:
        with contextlib.suppress(StorageFailed):
            has_probe = is_first and probe.write_probe(storage, probe_id)
        (is_written,) = members.least(_OPERATION, [int(has_probe or not is_first)], is_patient=True)
        is_missing = False
        if is_written and not is_first:
            with contextlib.suppress(StorageFailed):
                is_missing = not _sees(storage, probe_id, members.rank, first_url=urls[0])
        own = members.rank if is_missing else len(groups)
        (blind,) = members.least(_OPERATION, [own], is_patient=True)
    finally:
        if has_probe:
            probe.delete_probe(storage, probe_id)
    if blind == len(groups):
        return
    # A member that left at once could interrupt the others before they have the result.
    with contextlib.suppress(StepInterrupted):
        members.least(_OPERATION, [], is_patient=False)
    raise JobRefused(
        _NOT_SHARED.format(
            other=groups[blind],
            other_url=without_login(urls[blind]),
            first=groups[0],
            first_url=without_login(urls[0]),
        )
    )


def _sees(storage: Storage, probe_id: str, rank: int, *, first_url: str) -> bool:
    """Return whether the probe is in this member's folder. This may wait for NFS's caches."""
    if probe.sees_probe(storage, probe_id, within_s=0):
        return True
    # A write of our own makes NFS drop its cached listing of the folder.
    marker = f".probe-{probe_id}-{rank}"
    storage.create_empty(marker)
    storage.delete(marker)
    # If this machine sees the probe under the first member's path, no cache is hiding it.
    is_on_this_machine = os.path.isdir(first_url) and probe.sees_probe(
        Storage(first_url, storage.retry_s), probe_id, within_s=0
    )
    return probe.sees_probe(storage, probe_id, 0 if is_on_this_machine else probe.VISIBLE_WITHIN_S)
