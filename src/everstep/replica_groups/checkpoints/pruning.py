"""Deletes an `es.Checkpointer`'s old checkpoints after each save, and more when the disk is full.

- A complete checkpoint is deleted only if this job wrote it, in this start or an earlier one. It
  stays if it is damaged, of a newer version, or of unknown origin.
- The newest `keep` checkpoints stay. So do those that are kept permanently, by `keep_every` or as
  the target of a rollback.
- So do the *fallbacks*: the checkpoint that a resume would choose now, and the one that it would
  choose if the unproven ones were marked as bad. A checkpoint is *unproven* until the groups have
  found their weights equal at a later step (engine/divergence/).
- An unfinished save is deleted if it is this job's. Any other unfinished save is deleted only if
  this job has `keep` complete checkpoints of later steps.
- A file that a user has added is never deleted.
- An open upload to S3 (storage.py) is aborted when its step's files are deleted. In a checkpoint
  that is kept, it is aborted only if it belongs to a needless save of this job.
- Any error of the storage ends the pruning at once, unless it concerns only uploads.

A save begins by writing an *Intent*, and ends with a *Proof*, which has the checksums, and then
`.metadata`. Intent and Proof both name the job and its history.

A checkpoint's *Standing* says which of its weights are not finite, whether it is kept permanently,
and whether it is marked as bad. From that, `best_of` makes a resume's choice: the newest unmarked
checkpoint among those with the fewest non-finite weights, but none before a rollback's target.

The argument `subfolder` is where the job saves, or "" for the folder itself (ownership.py). The
argument `job` is the job's name, which it writes into each of its checkpoints (files.py).
"""

import enum
import functools
import logging
from collections.abc import Callable, Iterable, Sequence

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import files
from everstep.replica_groups.checkpoints.files import METADATA, Damaged, Proof
from everstep.replica_groups.checkpoints.ownership import Ownership
from everstep.replica_groups.checkpoints.reading import Checkpoint, Standing, best_of
from everstep.storage.file_system import Storage, StorageFailed, Upload

log = logging.getLogger("everstep")


class _Kind(enum.Enum):
    """What a `step-N` folder holds, which decides whether it may be deleted."""

    # This job has completed the checkpoint.
    OWN = enum.auto()
    # Only this job has written here, and the checkpoint is not complete.
    OWN_UNFINISHED = enum.auto()
    # The checkpoint was never completed. Another job began it, or no file in it names a job.
    UNFINISHED = enum.auto()
    # The checkpoint is never deleted: it is another job's, damaged, or unreadable for this version.
    PROTECTED = enum.auto()


class Pruner:
    """Deletes one job's old checkpoints. `on_progress` is called between calls to the storage."""

    def __init__(
        self, storage: Storage, ownership: Ownership, keep: int, keep_every: int | None
    ) -> None:
        self._storage = storage
        self._ownership = ownership
        self._keep = keep
        self._keep_every = keep_every
        # The steps of the unproven checkpoints. The Checkpointer replaces this before each save.
        self.unproven: frozenset[int] = frozenset()
        # The folders that `make_room` has found damaged. A full disk may have no room for
        # damaged.txt.
        self._damaged: set[str] = set()
        # A cache of the folders that are kept for good, of which a long job has thousands.
        self._kept_for_good: set[str] = set()
        # A cache of the folders of this job's complete checkpoints, for speed with a large `keep`.
        self._own_folders: set[str] = set()
        # `warn_of_other_jobs` has examined these steps already, and does not warn of them again.
        self._checked_later_steps: set[int] = set()
        # This becomes False if the storage forbids listing or aborting uploads.
        self._may_abort_uploads = True

    def prune(self, subfolder: str, newest: int, job: str, on_progress: Callable[[], None]) -> None:
        """Delete all but the last `keep` checkpoints up to step `newest`, which was just saved."""
        kept = 0
        # A writer announces its save before it uploads. So the uploads are listed first, and the
        # Intent of each one's writer is found afterwards.
        uploads = self._uploads_by_step(subfolder, up_to=newest)
        steps = self._steps(subfolder, up_to=newest)
        fallbacks = self._fallbacks(subfolder, steps, on_progress)
        for step in sorted({*steps, *uploads}, reverse=True):
            on_progress()
            folder = files.step_folder(subfolder, step)
            is_wanted = kept < self._keep or step in fallbacks or folder in self._kept_for_good
            if is_wanted and folder in self._own_folders and step not in uploads:
                kept += 1
                continue
            checkpoint = Checkpoint.at(self._storage, subfolder, step)
            kind = _kind_of(checkpoint, job)
            if kind is _Kind.OWN and (is_wanted or self._is_kept_for_good(step, checkpoint)):
                kept += 1
                self._own_folders.add(checkpoint.folder)
                if step in uploads and self._are_saves_needless(checkpoint, job, step == newest):
                    self._abort(subfolder, uploads[step], on_progress)
                continue
            is_older_than_all_kept = kept >= self._keep
            is_needless = kind is _Kind.OWN_UNFINISHED or is_older_than_all_kept
            if is_needless and kind is not _Kind.PROTECTED:
                if not self._delete(subfolder, checkpoint, on_progress):
                    return
                self._abort(subfolder, uploads.get(step, ()), on_progress)

    def _fallbacks(
        self, subfolder: str, steps: Sequence[int], on_progress: Callable[[], None]
    ) -> set[int]:
        """Return the fallbacks among `steps`, which come newest first."""

        @functools.cache
        def standing_at(step: int) -> Standing | None:
            on_progress()
            return _standing_of(Checkpoint.at(self._storage, subfolder, step))

        def best(among: Iterable[int]) -> int | None:
            return best_of((step, it) for step in among if (it := standing_at(step)) is not None)

        unproven = self.unproven
        proven = (step for step in steps if step not in unproven)
        # Comparing all weights may take longer than `keep` saves. Keep the oldest unproven
        # checkpoint, or none would survive until it is proven.
        next_to_be_proven = min(unproven.intersection(steps), default=None)
        return {step for step in (best(steps), best(proven), next_to_be_proven) if step is not None}

    def _is_kept_for_good(self, step: int, checkpoint: Checkpoint) -> bool:
        """Return whether the checkpoint is kept permanently, or has no readable Standing."""
        is_multiple = self._keep_every is not None and step % self._keep_every == 0
        standing = _standing_of(checkpoint)
        if is_multiple or standing is None or standing.is_kept:
            self._kept_for_good.add(checkpoint.folder)
        return checkpoint.folder in self._kept_for_good

    def warn_of_other_jobs(self, subfolder: str, newest: int) -> None:
        """Warn of a later checkpoint that another job has written without claiming the folder."""
        for step in files.steps_among(self._storage.list(subfolder)):
            if step <= newest or step in self._checked_later_steps:
                continue
            checkpoint = Checkpoint.at(self._storage, subfolder, step)
            if not checkpoint.is_complete or checkpoint.is_noted_as_damaged:
                continue
            self._checked_later_steps.add(step)
            standing = _standing_of(checkpoint)
            if standing is not None and (standing.is_marked_bad or standing.nonfinite):
                # The job has skipped this one, and would do so again.
                continue
            proof = _proof_of(checkpoint)
            if proof is not None and proof.history == self._ownership.history:
                continue
            log.warning(
                "another job saves to the same directory: there is %s, and this job is at step "
                "%d. Give each its own directory, or one may resume from the other's checkpoint",
                checkpoint.url,
                newest,
            )

    def make_room(
        self, subfolder: str, step: int, job: str, on_progress: Callable[[], None]
    ) -> bool:
        """Delete one of this job's checkpoints before `step`. Return whether one was deleted.

        This is called when the storage is full. An unfinished save goes first. After that comes the
        oldest complete checkpoint, but never the last undamaged one, nor one that has to stay.
        """
        steps = [
            older
            for older in self._steps(subfolder, up_to=step - 1)
            if files.step_folder(subfolder, older) not in self._damaged
        ]
        checkpoints = {Checkpoint.at(self._storage, subfolder, older): older for older in steps}
        kinds = [(checkpoint, _kind_of(checkpoint, job)) for checkpoint in checkpoints]
        unfinished = [
            checkpoint
            for checkpoint, kind in kinds
            if kind is _Kind.OWN_UNFINISHED and _deletable_files(checkpoint)
        ]
        complete = [checkpoint for checkpoint, kind in kinds if kind is _Kind.OWN]
        # Both lists have the newest checkpoint first.
        if unfinished:
            return self._delete(subfolder, unfinished[-1], on_progress)
        fallbacks = self._fallbacks(subfolder, steps, on_progress)
        spare = [
            checkpoint
            for checkpoint in complete
            if checkpoints[checkpoint] not in fallbacks
            and not self._is_kept_for_good(checkpoints[checkpoint], checkpoint)
        ]
        if not spare:
            return False
        oldest = spare[-1]
        # Delete it only after the fallbacks were read and found undamaged.
        for checkpoint, older in checkpoints.items():
            if older in fallbacks and not _verify(checkpoint, on_progress):
                self._damaged.add(checkpoint.folder)
                return self.make_room(subfolder, step, job, on_progress)
        log.warning("the storage is full: %s is deleted to make room", oldest.url)
        return self._delete(subfolder, oldest, on_progress)

    def _steps(self, subfolder: str, up_to: int) -> list[int]:
        """Return the steps up to `up_to` that have a checkpoint folder, the newest first."""
        return [step for step in files.steps_among(self._storage.list(subfolder)) if step <= up_to]

    def _delete(
        self, subfolder: str, checkpoint: Checkpoint, on_progress: Callable[[], None]
    ) -> bool:
        """Delete a checkpoint. If another job has taken the folder over, only return False."""
        if self._ownership.current_subfolder() != subfolder:
            return False
        self._own_folders.discard(checkpoint.folder)
        names = _deletable_files(checkpoint)
        intents = files.intents_among(names)
        # The process may be killed midway, so the order matters. `.metadata` goes first, so that
        # what remains does not look like a complete checkpoint. Then comes the data. The JSON files
        # go last. The very last are the Intents, so that whatever remains can still be recognized
        # as their job's.
        names.sort(key=lambda name: (name != METADATA, name.endswith(".json"), name in intents))
        for name in names:
            on_progress()
            self._storage.delete(f"{checkpoint.folder}/{name}")
        # `size_by_file` lists every file in the folder. If a user has added one, the folder stays.
        if len(names) == len(checkpoint.size_by_file):
            self._storage.delete_if_empty(checkpoint.folder)
        return True

    # ---- open uploads

    def _uploads_by_step(self, subfolder: str, up_to: int) -> dict[int, list[Upload]]:
        """Return the open uploads of checkpoints' files. After an error they wait for next time."""
        by_step: dict[int, list[Upload]] = {}
        if not self._may_abort_uploads:
            return by_step
        try:
            uploads = self._storage.uploads(files.steps_prefix(subfolder))
        except StorageFailed as error:
            self._warn_of_uploads(error)
            return by_step
        for upload in uploads:
            folder, _, name = upload.name.removeprefix(f"{subfolder}/").partition("/")
            for step in files.steps_among([folder]):
                if step <= up_to and files.is_checkpoint_file(name):
                    by_step.setdefault(step, []).append(upload)
        return by_step

    def _are_saves_needless(self, checkpoint: Checkpoint, job: str, is_newest: bool) -> bool:
        """Return whether all unfinished saves in a complete checkpoint's folder may be ended."""
        if any(intent.job != job for intent in checkpoint.intents):
            return False
        # Another group of this history may be saving the newest step at this very moment. A save of
        # an earlier history dates from before the job began again, and reached this step anew.
        histories = {intent.history for intent in checkpoint.intents}
        return not is_newest or self._ownership.history not in histories

    def _abort(
        self, subfolder: str, uploads: Sequence[Upload], on_progress: Callable[[], None]
    ) -> None:
        """Abort the uploads, unless that is forbidden, or another job has taken the folder over."""
        if not uploads or not self._may_abort_uploads:
            return
        if self._ownership.current_subfolder() != subfolder:
            return
        try:
            for upload in uploads:
                on_progress()
                self._storage.abort(upload)
        except StorageFailed as error:
            self._warn_of_uploads(error)

    def _warn_of_uploads(self, error: StorageFailed) -> None:
        if isinstance(error.__cause__, PermissionError):
            self._may_abort_uploads = False
        log.warning(
            "%s. Parts uploaded by an interrupted save may remain and be billed. Allow "
            "s3:ListBucketMultipartUploads and s3:AbortMultipartUpload, or give the bucket the "
            "lifecycle rule AbortIncompleteMultipartUpload",
            error,
        )


def _deletable_files(checkpoint: Checkpoint) -> list[str]:
    """Return the names of the files in the checkpoint's folder, except those that a user added."""
    return [name for name in checkpoint.size_by_file if files.is_checkpoint_file(name)]


def _kind_of(checkpoint: Checkpoint, job: str) -> _Kind:
    if checkpoint.is_noted_as_damaged:
        return _Kind.PROTECTED
    jobs = _if_readable(checkpoint.jobs)
    if jobs is None:
        return _Kind.PROTECTED
    if jobs == {job}:
        return _Kind.OWN if checkpoint.is_complete else _Kind.OWN_UNFINISHED
    if checkpoint.is_complete and job in jobs:
        # This job and another one have both written into this step's folder. The owner is the job
        # whose Proof fits `.metadata`.
        proof = _proof_of(checkpoint)
        return _Kind.OWN if proof is not None and proof.job == job else _Kind.PROTECTED
    # Unlike `is_complete`, `was_completed` also holds for a checkpoint that has lost `.metadata`.
    return _Kind.PROTECTED if checkpoint.was_completed else _Kind.UNFINISHED


def _proof_of(checkpoint: Checkpoint) -> Proof | None:
    """Return the checkpoint's Proof, or None if it has none that this version can verify."""
    return _if_readable(lambda: checkpoint.proof)


def _standing_of(checkpoint: Checkpoint) -> Standing | None:
    """Return the checkpoint's Standing, or None if this version cannot resume from it."""
    if not checkpoint.is_complete or checkpoint.is_noted_as_damaged:
        return None
    return _if_readable(lambda: checkpoint.standing)


def _if_readable[T](read: Callable[[], T]) -> T | None:
    try:
        return read()
    except StorageFailed:
        # StorageFailed is a ConfigError. But it says nothing about the checkpoint, so it must not
        # be caught below.
        raise
    except Damaged, ConfigError:
        return None


def _verify(checkpoint: Checkpoint, on_progress: Callable[[], None]) -> bool:
    """Read the checkpoint, and return whether it is undamaged. A damaged one is marked so."""
    try:
        checkpoint.check(lambda _: on_progress())
    except Damaged as damage:
        log.error("%s is damaged: %s. It is left in place", checkpoint.url, damage)
        checkpoint.note_damage(str(damage))
        return False
    return True
