"""Deletes the checkpoints that an `es.MemoryCheckpointer` no longer needs.

A job deletes a folder only if all of this holds:

- It has the name that Everstep gave it, and no mark that keeps it or sets it aside.
- Its step is not higher than the one that the job has just written.
- It is from this job, or was there when this job began.
- It has an intact record, a mark which proves that it is incomplete, or no file at all.
"""

import contextlib
import dataclasses
import os
from collections.abc import Callable

from everstep.core.memory.parts import CheckpointId, CheckpointKind
from everstep.storage import names
from everstep.storage.directory import Directory
from everstep.storage.file_system import StorageFailed, WriteCanceled
from everstep.storage.listing import Listing
from everstep.storage.names import RECORD, Mark
from everstep.storage.parallel import in_parallel
from everstep.storage.stored_checkpoint import State, StoredCheckpoint, by_step

# This many checkpoints have the mark START at a time.
STARTS_KEPT = 2


@dataclasses.dataclass(frozen=True, kw_only=True)
class Pruner:
    """Deletes for one job. The methods raise StorageFailed, and a later call does what is left."""

    directory: Directory
    keep: int
    job: str
    # The checkpoints that were there when the job began have lower generations than this.
    first_generation: int
    # This returns True if something more urgent waits. The methods then raise WriteCanceled.
    is_interrupted: Callable[[], bool] = bool

    def delete_old(self, written: CheckpointId) -> None:
        """Delete what the checkpoint that was just completed has made unnecessary."""
        listing = self.directory.listing(with_renamed=False)
        complete = [it for it in self._up_to(listing, written) if self._may_delete(listing, it)]
        # Until a rollback is carried out, the user may still want any of them.
        has_rollback = any(it.startswith(Mark.ROLLBACK.value) for it in listing.names)
        if has_rollback or written not in (it.id for it in complete):
            return
        regular = [it for it in complete if it.id.kind is CheckpointKind.REGULAR]
        # A step that was repeated after a failure is kept once.
        milestones = {it.id.step: it for it in regular[::-1] if it.record and it.record.is_kept}
        resumable = [it for it in complete if not it.is_at_break]
        needed = [*resumable[: self.keep], *regular[:1], *milestones.values()]
        needed += [it for it in complete if listing.is_kept(it) and it.id.step not in milestones]
        needed += [it for it in complete if listing.has(Mark.KEPT, it)]
        needed += [it for it in complete if listing.has(Mark.START, it)]
        needed += [it for pair in listing.inversions for it in pair]
        # The weights at a `break` may be a training's result, until it has a later one.
        ends = [it for it in complete if it.id.kind is not CheckpointKind.REGULAR]
        needed += [it for it in ends[:1] if it.is_at_break]
        needed_folders = {it.folder for it in needed}
        for checkpoint in complete:
            if checkpoint.folder not in needed_folders:
                self._delete(checkpoint, listing)
            elif listing.has(Mark.INCOMPLETE, checkpoint):
                # Its publisher has died just after completing it.
                self.directory.storage.delete(Mark.INCOMPLETE.of(checkpoint.folder))
        self._delete_incomplete(listing, written)

    def delete_incomplete(self, before: CheckpointId, *, is_disk_full: bool) -> None:
        """Delete what failed writes have left, so that they do not fill the disk.

        Slower nodes may still complete the latest of them, so that stays unless the disk is full.
        """
        listing = self.directory.listing(with_renamed=False)
        incomplete = [it.id for it in self._up_to(listing, before) if it.state is State.INCOMPLETE]
        if earlier := [it for it in incomplete if it != before]:
            self._delete_incomplete(listing, before if is_disk_full else earlier[0])

    def _up_to(self, listing: Listing, limit: CheckpointId) -> list[StoredCheckpoint]:
        return [it for it in listing.checkpoints if by_step(it.id) <= by_step(limit)]

    def _may_delete(self, listing: Listing, checkpoint: StoredCheckpoint) -> bool:
        if checkpoint.state is not State.COMPLETE or listing.has(Mark.ROLLBACK, checkpoint):
            return False
        assert checkpoint.record is not None
        return checkpoint.record.job == self.job or checkpoint.id.generation < self.first_generation

    def _delete_incomplete(self, listing: Listing, before: CheckpointId) -> None:
        storage = self.directory.storage
        for checkpoint in self._up_to(listing, before):
            has_prefix = checkpoint.folder.startswith(
                (names.FORMER_INCOMPLETE, names.FORMER_DELETED)
            )
            is_proven = has_prefix or listing.has(Mark.INCOMPLETE, checkpoint)
            if checkpoint.state is not State.INCOMPLETE or checkpoint.id == before:
                continue
            if is_proven:
                self._delete(checkpoint, listing)
            else:
                # Release 0.9 has left such folders in a bucket with a hierarchical namespace.
                storage.delete_if_empty(checkpoint.folder)
        self._delete_write_folders(before)
        # A write may have ended before its first file appeared.
        marked = {it for it in listing.names if it.startswith(Mark.INCOMPLETE.value)}
        for folder in {it.removeprefix(Mark.INCOMPLETE.value) for it in marked} - listing.names:
            if _is_before(folder, before):
                storage.delete(Mark.INCOMPLETE.of(folder))
        # A job needs no permission for these calls. A lifecycle rule can do their work.
        with contextlib.suppress(StorageFailed):
            for upload in storage.uploads("step-"):
                if _is_before(upload.name.partition("/")[0], before):
                    storage.abort(upload)

    def _delete(self, checkpoint: StoredCheckpoint, listing: Listing) -> None:
        """Delete Everstep's files, the record first, and the folder if nothing else is in it."""
        storage = self.directory.storage
        folder = checkpoint.folder
        if storage.is_local and os.path.islink(storage.url_of(folder)):
            # The user has linked a checkpoint of another directory.
            return
        if checkpoint.has_own_name:
            storage.create_if_missing(Mark.INCOMPLETE.of(folder))
        # `everstep rollback` makes its mark and then looks for this one, so one sees the other's.
        if checkpoint.record is None or Mark.KEPT.of(folder) not in storage.names():
            self._delete_files(folder)
        for mark in (Mark.SET_ASIDE, Mark.INCOMPLETE):
            if mark is Mark.INCOMPLETE or listing.has(mark, checkpoint):
                storage.delete(mark.of(folder))

    def _delete_files(self, folder: str) -> None:
        storage = self.directory.storage
        self._delete_file(f"{folder}/{RECORD}")
        files = filter(names.is_own_file, storage.names(folder))
        in_parallel(self._delete_file, [f"{folder}/{it}" for it in files])
        storage.delete_if_empty(folder)

    def _delete_write_folders(self, before: CheckpointId) -> None:
        """Delete the empty files by which the nodes of earlier writes have coordinated."""
        storage = self.directory.storage
        for checkpoint in filter(None, map(names.parse_write_name, storage.names(names.WRITES))):
            if checkpoint < before:
                folder = names.write_folder(checkpoint)
                for each in (f"{folder}/{names.WRITERS}", f"{folder}/{names.PUBLISHERS}"):
                    in_parallel(self._delete_file, [f"{each}/{it}" for it in storage.names(each)])
                    storage.delete_if_empty(each)
                storage.delete_if_empty(folder)

    def _delete_file(self, path: str) -> None:
        if self.is_interrupted():
            raise WriteCanceled
        self.directory.storage.delete(path)


def keep_start(directory: Directory, folder: str) -> None:
    """Mark the checkpoint from which a changed job begins, and unmark all but the newest of those."""
    storage = directory.storage
    storage.create_if_missing(Mark.START.of(folder))
    marks = (it for it in storage.names() if it.startswith(Mark.START.value))
    folders = {it.removeprefix(Mark.START.value) for it in marks} - {folder}
    earlier = sorted(filter(None, map(names.parse_folder_name, folders)), reverse=True)
    for checkpoint in earlier[STARTS_KEPT - 1 :]:
        storage.delete(Mark.START.of(names.folder_name(checkpoint)))


def _is_before(folder: str, limit: CheckpointId) -> bool:
    checkpoint = names.parse_folder_name(folder)
    return checkpoint is not None and by_step(checkpoint) < by_step(limit)
