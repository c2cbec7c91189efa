"""What a change to one stage's directory means for the other stages of the script."""

import posixpath

from msgspec.structs import replace

from everstep.storage.directory import Directory
from everstep.storage.locations import STAGE_PREFIX, stage_path
from everstep.storage.scan import Scan
from everstep.storage.stored_checkpoint import StoredCheckpoint


def other_stages(directory: Directory) -> list[Directory]:
    """Return the directories of the other checkpointers that were given the same `directory`."""
    root, name = posixpath.split(directory.path)
    if not name.startswith(STAGE_PREFIX):
        root = directory.path
    names = directory.beside(root).listing(with_renamed=False).stages
    paths = {stage_path(root, it) for it in ("", *names)} - {directory.path}
    return [directory.beside(path) for path in sorted(paths)]


def reopen_other_stages(directory: Directory) -> None:
    """Let the next job pass through the other stages, although the last job has finished them."""
    for stage in other_stages(directory):
        progress = Scan.of(stage).stored.progress
        if progress.has_job_finished:
            stage.write_progress(replace(progress, has_job_finished=False))


def dependent_stages(directory: Directory, resumed: StoredCheckpoint | None) -> list[Directory]:
    """Return the stages that began with weights which this one trains anew from `resumed`."""
    found = []
    step = 0 if resumed is None else resumed.id.step
    for stage in other_stages(directory):
        if (training := stage.listing().current) is None:
            continue
        basis = training.tip.lineage.basis
        root = posixpath.dirname(stage.path) if _is_named(stage) else stage.path
        if basis.step and stage_path(root, basis.name) == directory.path:
            is_same = resumed is not None and resumed.lineage.branch_at(basis.step) == basis.branch
            if step < basis.step or not is_same:
                found.append(stage)
    return found


def unrecorded_later_stages(directory: Directory, resumed: StoredCheckpoint) -> list[Directory]:
    """Return the stages that have saved after `resumed`, and do not say how they have begun."""
    assert resumed.record is not None
    found = []
    for stage in other_stages(directory):
        training = stage.listing().current
        if training is None or training.tip.record is None:
            continue
        # A release before 0.10 has begun the training unless its first branch has no parent.
        is_recorded = any(not it.parent.generation for it in training.tip.lineage.branches)
        if not is_recorded and training.tip.record.saved_at > resumed.record.saved_at:
            found.append(stage)
    return found


def _is_named(stage: Directory) -> bool:
    return posixpath.basename(stage.path).startswith(STAGE_PREFIX)
