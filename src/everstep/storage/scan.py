"""What a starting training finds in its directory, and what it changes there once it has chosen.

Rank 0 uses this while its job holds the claim (memory/resuming/stored.py). The choice itself is
made in core/memory/choice.py.
"""

import dataclasses
from collections.abc import Collection, Iterable

from everstep.core.memory.choice import Choice, ResumeAction, Stored
from everstep.core.memory.lineage import Branch, Lineage
from everstep.core.memory.messages import LogOnce
from everstep.core.memory.parts import CheckpointId
from everstep.errors import ConfigError, RecoveryFailed
from everstep.storage import rollback
from everstep.storage.directory import Directory
from everstep.storage.files import DamagedFile
from everstep.storage.listing import Listing
from everstep.storage.locations import without_login
from everstep.storage.stored_checkpoint import State, StoredCheckpoint
from everstep.storage.trainings import Training

_HIGHER_STEP = (
    "{} has a higher step, but release 0.8 has written {} later, so it is not used. Both are kept, "
    "and `everstep rollback {}` chooses it"
)


@dataclasses.dataclass(frozen=True)
class Scan:
    """One look at the directory of a training stage. The methods raise StorageFailed."""

    directory: Directory
    listing: Listing
    # This is what `choose` needs to know.
    stored: Stored

    @classmethod
    def of(cls, directory: Directory) -> "Scan":
        """Read the directory. Raise ConfigError if a progress record is damaged."""
        listing = directory.listing()
        try:
            records = directory.progress_records(listing.names).values()
            if listing.rollback is None:
                progress = directory.read_progress(listing)
            else:
                _, progress = rollback.progress_at(directory, listing)
        except DamagedFile as error:
            raise ConfigError(f"{error}. Delete that file to resume the training") from None
        generations = [it.id.generation for it in listing.checkpoints]
        stored = Stored(
            checkpoints=tuple(it.id for it in listing.resumable),
            progress=progress,
            loop_numbers=tuple(
                (it.id, it.record.loop_number)
                for it in listing.resumable
                if it.record is not None and it.record.loop_number is not None
            ),
            generation=max([0, *generations, *(it.generation for it in records)]),
        )
        return cls(directory, listing, stored)

    def checkpoint(self, checkpoint: CheckpointId) -> StoredCheckpoint:
        """Return the folder from which a job loads one of `stored.checkpoints`."""
        return next(it for it in self.listing.resumable if it.id == checkpoint)

    def lineage(self, choice: Choice, damaged: Collection[CheckpointId]) -> Lineage:
        """Return what the checkpoints of the training that begins with this choice will record."""
        generation = choice.generation
        if choice.action is not ResumeAction.LOAD:
            return Lineage(
                generation=generation, branches=(Branch(generation, choice.history.job),)
            )
        # A job that repeats the last steps before a final checkpoint stays on that one's branch.
        rejected_before = choice.history.rejected_before
        usable = (it for it in self.listing.resumable if it.id >= rejected_before)
        tip = next(it for it in usable if it.id not in damaged)
        branches = tip.lineage.branches
        unused = (State.SET_ASIDE, State.RENAMED, State.DAMAGED)
        beyond = (
            it
            for it in self.listing.checkpoints
            if it.id.step > tip.id.step and (it.state in unused or it.id in damaged)
        )
        if self.listing.rollback is not None or any(tip in Training(it) for it in beyond):
            branches = (Branch(generation, choice.history.job, tip.id), *branches)
        elif not branches:
            # Each job that continues this checkpoint of an earlier release gets the same branch.
            branches = (Branch(tip.id.generation, parent=tip.id),)
        return Lineage(generation=generation, branches=branches, basis=tip.lineage.basis)

    def set_aside(self, choice: Choice, damaged: Iterable[CheckpointId]) -> list[LogOnce]:
        """Mark what is rolled back, damaged or rejected. Return what to log."""
        directory = self.directory
        listing = self.listing
        lines = []
        if listing.rollback is not None:
            if not rollback.is_pending(directory, listing.rollback):
                raise RecoveryFailed("the rollback was withdrawn while its checkpoint was loaded")
            later = rollback.carry_out(directory, listing)
            lines += [LogOnce(without_login(f"the rollback sets {it} aside")) for it in later]
        elif listing.inversions:
            higher, later_one = listing.inversions[0]
            if choice.checkpoint is not None and choice.checkpoint.step < higher.id.step:
                text = _HIGHER_STEP.format(higher.folder, later_one.folder, higher.id.step)
                lines.append(LogOnce(text, is_warning=True))
        directory.set_aside(map(self.checkpoint, damaged))
        if choice.history.rejected_before.generation:
            directory.reject(choice.history.rejected_before, choice.history.job)
        # With `needs_own_resume`, the checkpoints are bypassed on purpose.
        if choice.action is not ResumeAction.START or choice.needs_own_resume:
            return lines
        path = without_login(directory.path)
        text = f"{path} has no checkpoint to resume from, so the script starts by itself"
        if unused := [it.folder for it in listing.checkpoints[:3]]:
            text = f"{text}. It does not use {', '.join(unused)}: see `everstep checkpoints`"
        return [*lines, LogOnce(text, is_warning=bool(unused))]
