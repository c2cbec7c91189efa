"""Chooses one of the groups that want an emergency save of a step, using only the storage.

Groups make emergency saves when the lighthouse is gone, or when all of them are told to end
(engine/saving/emergency_saver.py). They cannot know which others are alive then. Yet a
thousand of them must not each write the same checkpoint.

So a group looks into the step's folder. If no other group has applied there, it applies with an
empty file, `everstep-HISTORY.rescue-POSITION`, and looks again. A group's *position* is its index
among the latest members, and the lowest wins. Groups with a higher position look a little later, so
most of them find an application, and write nothing.

Two groups can both win, if the lower one applies just after the higher one has looked again. That
only costs bandwidth: no writer overwrites another's files (files.py).
"""

import contextlib
import logging
import time

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import files
from everstep.replica_groups.checkpoints.ownership import Ownership
from everstep.replica_groups.checkpoints.reading import Checkpoint
from everstep.replica_groups.checkpoints.time_limit import call_with_timeout
from everstep.replica_groups.engine.state.live_state import Election
from everstep.storage.file_system import Storage, StorageFailed

# A group looks this much later for each doubling of its position: after 2 s with 1,000 groups.
STAGGER_S = 0.2
# If a folder has not changed for this long, the groups that have applied in it count as dead. An
# object store shows a file only once it is complete, so this must cover a large upload.
ABANDONED_S = 300.0
# The training thread waits during an election, so the election times out if the storage hangs.
TIMEOUT_S = 15.0

log = logging.getLogger("everstep")


class Elections:
    """Runs the elections of one history for a group, on its rank 0."""

    def __init__(self, storage: Storage, ownership: Ownership) -> None:
        self._storage = storage
        self._ownership = ownership
        # The path of this group's application, while it has one.
        self._application = ""
        # The folder as it was last seen, and since when it has looked like that.
        self._seen: tuple[str, dict[str, int]] = ("", {})
        self._seen_since = 0.0
        # The paths of the applications whose groups count as dead.
        self._abandoned: set[str] = set()

    def run(self, step: int, position: int) -> Election:
        """Return whether this group saves the step. After WON, call `withdraw` when it is done.

        SAVED means that the checkpoint exists. BUSY means that another group is writing it, or that
        the storage does not answer.
        """
        results: list[Election] = []

        def elect() -> None:
            try:
                results.append(self._elect(step, position))
            except ConfigError:
                # Nobody is known to save the step, so this group tries, and reports what fails.
                results.append(Election.WON)

        call_with_timeout(elect, TIMEOUT_S)
        if not results:
            log.error("step %d is not saved: %s is not responding", step, self._storage.url)
        return results[0] if results else Election.BUSY

    def withdraw(self) -> None:
        """Delete this group's application, if it has one."""
        call_with_timeout(self._withdraw, TIMEOUT_S)

    def _elect(self, step: int, position: int) -> Election:
        time.sleep(STAGGER_S * position.bit_length())
        subfolder = self._ownership.current_subfolder(may_claim=False)
        checkpoint = Checkpoint.at(self._storage, subfolder, step)
        if self._is_saved(checkpoint):
            return Election.SAVED
        self._note_abandoned(checkpoint)
        if self._applications_in(checkpoint):
            return Election.BUSY
        name = files.application_name(self._ownership.history, position)
        self._application = f"{checkpoint.folder}/{name}"
        self._storage.write(self._application, lambda _: None)
        others = self._applications_in(Checkpoint.at(self._storage, subfolder, step))
        if any(other < position for other in others.values()):
            self._withdraw()
            return Election.BUSY
        return Election.WON

    def _withdraw(self) -> None:
        if self._application:
            # A file that stays is deleted with the step's folder, when that is pruned.
            with contextlib.suppress(StorageFailed):
                self._storage.delete(self._application)
                self._storage.delete_if_empty(self._application.rpartition("/")[0])
                self._application = ""

    def _is_saved(self, checkpoint: Checkpoint) -> bool:
        """Return whether this history has saved the step. An earlier one had other weights."""
        if not checkpoint.is_complete:
            return False
        try:
            if checkpoint.rollback is not None:
                # `everstep rollback` has chosen this checkpoint. The job has resumed from it, and
                # has made no step since.
                return True
            # The proof has the checkpoint's checksums, and names the history that has saved it.
            proof = checkpoint.proof
        except files.Damaged:
            return False
        return proof is not None and proof.history == self._ownership.history

    def _note_abandoned(self, checkpoint: Checkpoint) -> None:
        """Count the applicants as dead if the folder has not changed for ABANDONED_S."""
        seen = (checkpoint.folder, dict(checkpoint.size_by_file))
        if seen != self._seen:
            self._seen = seen
            self._seen_since = time.monotonic()
        elif time.monotonic() - self._seen_since >= ABANDONED_S:
            self._abandoned.update(self._applications_in(checkpoint))

    def _applications_in(self, checkpoint: Checkpoint) -> dict[str, int]:
        """Return the position of each other living group that has applied, by the file's path."""
        positions = files.applications_among(checkpoint.size_by_file, self._ownership.history)
        by_path = {f"{checkpoint.folder}/{name}": place for name, place in positions.items()}
        ignored = {*self._abandoned, self._application}
        return {path: place for path, place in by_path.items() if path not in ignored}
