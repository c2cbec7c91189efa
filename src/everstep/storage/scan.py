"""What a starting training finds in its directory, and what it changes there once it has chosen.

Only one job at a time may use a directory. Rank 0 uses this file once its job has claimed the
directory (memory/resuming/stored.py). It lists the checkpoints, and `choose` then picks one
(core/memory/choice.py).

After a rollback, a directory has several trainings that branch from each other. The *current* one
is that which the next job continues, and its `tip` is its latest checkpoint. A stage such as
fine-tuning may have begun with the last weights of an earlier stage. Its `basis` names that stage
and its step, so that a job can notice if the earlier stage has been trained again since.
"""

import dataclasses
from collections.abc import Collection, Iterable, Sequence

from everstep.core.memory.choice import Choice, ResumeAction, Stored, present_basis
from everstep.core.memory.history import Holdings
from everstep.core.memory.lineage import Branch, Lineage, StageEnd
from everstep.core.memory.messages import LogOnce
from everstep.core.memory.parts import CheckpointId
from everstep.errors import ConfigError, RecoveryFailed
from everstep.storage import rollback
from everstep.storage.directory import Directory
from everstep.storage.files import DamagedFile
from everstep.storage.listing import Listing
from everstep.storage.names import Mark
from everstep.storage.selection import name_of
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
    def of(cls, directory: Directory) -> Scan:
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
        tip = listing.current.tip if listing.current else None
        stored = Stored(
            basis=tip.lineage.basis if tip else StageEnd(),
            best_name=name_of(tip) if tip else "",
            lost_rollback=listing.lost_rollback,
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

    def lineage(
        self, choice: Choice, holdings: Sequence[Holdings], damaged: Collection[CheckpointId]
    ) -> Lineage:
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
        unused = (State.SET_ASIDE, State.DAMAGED)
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
        basis = tip.lineage.basis
        if self.listing.rollback is not None:
            # The user has chosen this checkpoint, whatever the earlier stage has done since.
            basis = present_basis(holdings, basis)
        return Lineage(generation=generation, branches=branches, basis=basis)

    def is_rollback_to(self, choice: Choice) -> bool:
        """Return whether the choice loads the checkpoint that a pending rollback has chosen."""
        return self.listing.rollback is not None and self.listing.rollback.folder == choice.folder

    def set_aside(self, choice: Choice, damaged: Iterable[CheckpointId]) -> list[LogOnce]:
        """Mark what is damaged or rejected. Return what to log.

        If the chosen checkpoint of a rollback is to be loaded, `complete_rollback` must follow.
        """
        directory = self.directory
        listing = self.listing
        lines = []
        if listing.rollback is not None:
            if not self.is_rollback_to(choice):
                lines = complete_rollback(directory, listing.rollback.folder)
        elif listing.lost_rollback:
            # `choose` has refused the start if the request could still matter.
            directory.storage.delete(Mark.ROLLBACK.of(listing.lost_rollback))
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
        text = f"{directory.path} has no checkpoint to resume from, so the script starts by itself"
        if unused := [it.folder for it in listing.checkpoints[:3]]:
            text = f"{text}. It does not use {', '.join(unused)}: see `everstep checkpoints`"
        return [*lines, LogOnce(text, is_warning=bool(unused))]


def complete_rollback(directory: Directory, folder: str) -> list[LogOnce]:
    """Carry out the rollback to this folder, which all ranks have loaded. Return what to log."""
    listing = directory.listing()
    if listing.rollback is None or listing.rollback.folder != folder:
        raise RecoveryFailed("the rollback was withdrawn while its checkpoint was loaded")
    later = rollback.carry_out(directory, listing)
    rollback.finish(directory, listing.rollback)
    return [LogOnce(f"the rollback sets {it} aside") for it in later]
