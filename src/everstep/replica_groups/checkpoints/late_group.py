"""Finds out whether a group that has joined a running job shares the job's checkpoint folder.

The job's start has compared only the groups that were there (shared_folder.py). A later group looks
for the claim that the job has left in its folder (ownership.py). It does so on a thread, so that no
other group waits for a storage. The group trains on in any case.
"""

import contextlib
import logging
import os
import socket
import threading

from everstep.core.url_logins import without_login
from everstep.replica_groups.checkpoints.ownership import Ownership, is_folder_of
from everstep.replica_groups.checkpoints.time_limit import call_with_timeout
from everstep.storage.file_system import Storage, StorageFailed
from everstep.storage.probe import VISIBLE_WITHIN_S

_NOT_SHARED = (
    "a group that has joined later does not share the job's directory for checkpoints: {url} on "
    "{host} lacks the files of {job_url}. A later job may not find the newest checkpoint. Copy that "
    "into one fixed directory on a shared file system, and give all groups that directory"
)

log = logging.getLogger("everstep")


class LateGroupCheck:
    """Looks for the job's claim until it is there, or the group ends. Only rank 0 has one."""

    def __init__(self, storage: Storage, ownership: Ownership, job_url: str) -> None:
        """`job_url` is the folder of the quorum's first member."""
        self._storage = storage
        self._ownership = ownership
        self._job_url = job_url
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="everstep-folder", daemon=True)
        # This is "" unless the folder is known to be another than the job's.
        self.problem = ""

    def start(self) -> None:
        """Begin the check, unless it has begun."""
        if self._thread.ident is None:
            self._ownership.may_be_elsewhere = True
            self._thread.start()

    def stop(self) -> None:
        self._is_over.set()

    def conclude(self) -> None:
        """Stop, and look once more if the result is still open."""
        self.stop()
        if self._ownership.may_be_elsewhere:
            call_with_timeout(lambda: self._look(may_be_cached=False), VISIBLE_WITHIN_S)

    def _watch(self) -> None:
        self._look(may_be_cached=True)
        # A claim that comes late, as after an outage of the storage, clears the problem.
        while self._ownership.may_be_elsewhere and not self._is_over.wait(VISIBLE_WITHIN_S):
            self._look(may_be_cached=False)

    def _look(self, *, may_be_cached: bool) -> None:
        # A storage that fails proves nothing.
        with contextlib.suppress(StorageFailed):
            if self._has_claim(self._storage):
                self._ownership.may_be_elsewhere = False
                self.problem = ""
            elif not self.problem and (not may_be_cached or self._sees_jobs_folder()):
                self.problem = _NOT_SHARED.format(
                    url=without_login(self._storage.url),
                    host=socket.gethostname(),
                    job_url=without_login(self._job_url),
                )
                log.error("%s", self.problem)

    def _sees_jobs_folder(self) -> bool:
        """Return whether the claim is visible under the job's path, so that no cache hides it."""
        is_other_path = self._job_url != self._storage.url and os.path.isdir(self._job_url)
        return is_other_path and self._has_claim(Storage(self._job_url, self._storage.retry_s))

    def _has_claim(self, storage: Storage) -> bool:
        return is_folder_of(self._ownership.history, storage.names())
