"""Deletes old checkpoints: all but the newest `keep`, and more when the disk is full.

A complete checkpoint is deleted only if this job wrote it, in this start or an earlier one. A
checkpoint stays if it is damaged, of a newer version, or of unknown origin. So does any file that a
user has added. Any error of the storage ends the pruning at once.

`home` is the subfolder that the job saves into, or "" for the folder itself (ownership.py). `job`
is the job's name. Two JSON files in a checkpoint hold that name (files.py): the *Intent* announces
a save and exists only while it lasts, and the *Proof* has the checksums of the saved files.
"""

import enum
import logging
from collections.abc import Callable

from everstep.errors import ConfigError
from everstep.train.checkpoints import files
from everstep.train.checkpoints.files import METADATA, Damaged, Proof
from everstep.train.checkpoints.ownership import Ownership
from everstep.train.checkpoints.reading import Checkpoint
from everstep.train.checkpoints.storage import Storage, StorageFailed

log = logging.getLogger("everstep")


class _Kind(enum.Enum):
    OWN = enum.auto()
    OWN_UNFINISHED = enum.auto()
    # The checkpoint was never completed. Another job began it, or no file in it names a job.
    UNFINISHED = enum.auto()
    UNTOUCHABLE = enum.auto()


class Pruner:
    """Deletes one job's old checkpoints. `on_progress` is called between calls to the storage."""

    def __init__(self, storage: Storage, ownership: Ownership, keep: int) -> None:
        self._storage = storage
        self._ownership = ownership
        self._keep = keep
        # A cache of the folders of this job's complete checkpoints, for speed with a large `keep`.
        self._own: set[str] = set()
        # The steps beyond this job's newest that `say_strangers` has already checked.
        self._later: set[int] = set()

    def prune(self, home: str, newest: int, job: str, on_progress: Callable[[], None]) -> None:
        """Delete all but the last `keep` checkpoints up to step `newest`, which was just saved."""
        kept = 0
        for step in self._steps(home, up_to=newest):
            on_progress()
            if kept < self._keep and files.step_folder(home, step) in self._own:
                kept += 1
                continue
            checkpoint = Checkpoint.at(self._storage, home, step)
            kind = _kind_of(checkpoint, job)
            if kind is _Kind.OWN and kept < self._keep:
                kept += 1
                self._own.add(checkpoint.folder)
                continue
            is_needless = kind is _Kind.OWN_UNFINISHED or kept == self._keep
            may_go = is_needless and kind is not _Kind.UNTOUCHABLE
            if may_go and not self._delete(home, checkpoint, on_progress):
                return

    def say_strangers(self, home: str, newest: int) -> None:
        """Warn of a later checkpoint that another job has written without claiming the folder."""
        for step in files.steps_among(self._storage.list(home)):
            if step <= newest or step in self._later:
                continue
            checkpoint = Checkpoint.at(self._storage, home, step)
            if not checkpoint.is_complete or checkpoint.is_noted_as_damaged:
                continue
            self._later.add(step)
            proof = _proof_of(checkpoint)
            if proof is not None and proof.history == self._ownership.history:
                continue
            log.warning(
                "another job saves to the same folder: there is %s, and this job is at step %d. "
                "Give each a folder of its own; either may go on from the other's checkpoint",
                checkpoint.url,
                newest,
            )

    def make_room(self, home: str, step: int, job: str, on_progress: Callable[[], None]) -> bool:
        """Delete one of this job's checkpoints before `step`. Return whether one was deleted."""
        checkpoints = [
            Checkpoint.at(self._storage, home, older) for older in self._steps(home, up_to=step - 1)
        ]
        kinds = [(checkpoint, _kind_of(checkpoint, job)) for checkpoint in checkpoints]
        unfinished = [
            checkpoint
            for checkpoint, kind in kinds
            if kind is _Kind.OWN_UNFINISHED and any(map(files.is_of_a_checkpoint, checkpoint.sizes))
        ]
        own = [checkpoint for checkpoint, kind in kinds if kind is _Kind.OWN]
        # Both lists have the newest checkpoint first, so [-1] is the oldest.
        if unfinished:
            return self._delete(home, unfinished[-1], on_progress)
        # Delete the oldest checkpoint only after a newer one was read and found undamaged.
        if not any(_is_whole(checkpoint, on_progress) for checkpoint in own[:-1]):
            return False
        log.warning("the storage is full: %s is deleted to make room", own[-1].url)
        return self._delete(home, own[-1], on_progress)

    def _steps(self, home: str, up_to: int) -> list[int]:
        """Return the steps up to `up_to` that have a checkpoint folder, the newest first."""
        return [step for step in files.steps_among(self._storage.list(home)) if step <= up_to]

    def _delete(self, home: str, checkpoint: Checkpoint, on_progress: Callable[[], None]) -> bool:
        """Delete a checkpoint. If another job has taken the folder over, only return False."""
        if self._ownership.home() != home:
            return False
        self._own.discard(checkpoint.folder)
        names = [name for name in checkpoint.sizes if files.is_of_a_checkpoint(name)]
        intents = files.intents_among(names)
        # Delete `.metadata` first and the JSON files last. If the process is killed midway, the
        # remaining files must not look like a complete checkpoint, and must still name their job.
        names.sort(key=lambda name: (name != METADATA, name.endswith(".json"), name in intents))
        for name in names:
            on_progress()
            self._storage.delete(f"{checkpoint.folder}/{name}")
        # `sizes` lists every file in the folder. If a user has added one, the folder stays.
        if len(names) == len(checkpoint.sizes):
            self._storage.delete_if_empty(checkpoint.folder)
        return True


def _kind_of(checkpoint: Checkpoint, job: str) -> _Kind:
    if checkpoint.is_noted_as_damaged:
        return _Kind.UNTOUCHABLE
    try:
        jobs = checkpoint.jobs()
    except StorageFailed:
        raise
    except (Damaged, ConfigError):
        return _Kind.UNTOUCHABLE
    if jobs == {job}:
        return _Kind.OWN if checkpoint.is_complete else _Kind.OWN_UNFINISHED
    if checkpoint.is_complete and job in jobs:
        # This job has completed what another one had begun, or the other way round.
        proof = _proof_of(checkpoint)
        return _Kind.OWN if proof is not None and proof.job == job else _Kind.UNTOUCHABLE
    # Unlike `is_complete`, `was_completed` also holds for a checkpoint that has lost `.metadata`.
    return _Kind.UNTOUCHABLE if checkpoint.was_completed else _Kind.UNFINISHED


def _proof_of(checkpoint: Checkpoint) -> Proof | None:
    """Return the checkpoint's Proof, or None if it has none that this version can verify."""
    try:
        return checkpoint.proof
    except StorageFailed:
        raise
    except (Damaged, ConfigError):
        return None


def _is_whole(checkpoint: Checkpoint, on_progress: Callable[[], None]) -> bool:
    try:
        checkpoint.check(on_progress)
    except Damaged as damage:
        log.error("%s is damaged: %s. It is left where it is", checkpoint.url, damage)
        checkpoint.note_damage(str(damage))
        return False
    return True
