"""Finds the checkpoint that a job resumes from: the newest that is undamaged on every rank."""

import dataclasses
import logging
from collections.abc import Callable, Iterator, Mapping

from everstep.errors import ConfigError, RecoveryFailed
from everstep.train.checkpoints import files
from everstep.train.checkpoints.files import Damaged
from everstep.train.checkpoints.ownership import subfolders_among
from everstep.train.checkpoints.reading import Checkpoint
from everstep.train.checkpoints.storage import Storage

# Each rank of a group passes a name and a value, and gets the values of all ranks.
AllGather = Callable[[str, bytes], list[bytes]]

log = logging.getLogger("everstep")


@dataclasses.dataclass(frozen=True)
class Resumed:
    step: int
    checkpoint: Checkpoint
    state: dict[str, object]


def newest_step(storage: Storage, subfolder: str = "") -> int | None:
    """Return the step of the newest checkpoint that is complete, without reading it."""
    steps = files.steps_among(storage.list(subfolder))
    return next(
        (step for step in steps if Checkpoint.at(storage, subfolder, step).is_complete), None
    )


def resume(
    storage: Storage,
    rank: int,
    all_gather: AllGather,
    script_state: Mapping[str, object],
    expected_step: int | None,
) -> Resumed | None:
    """Read this rank's state, or return None if there is no checkpoint. All ranks must call this.

    If `expected_step` is given, a checkpoint of that step or a later one must exist, or
    RecoveryFailed is raised. Raises ConfigError if the checkpoint does not fit `script_state`, or
    if all checkpoints are damaged.
    """
    candidates = _candidates(storage, expected_step) if rank == 0 else iter(())
    damaged: list[str] = []
    while True:
        # No two calls of `all_gather` may use the same name, so the names include this number.
        tries = len(damaged)
        # Rank 0 tells all ranks which step to try next. It sends b"" when no candidate is left.
        proposal = str(next(candidates, "")).encode()
        leader_proposal = all_gather(f"step {tries}", proposal)[0]
        if not leader_proposal:
            break
        step = int(leader_proposal)
        checkpoint = Checkpoint.at(storage, subfolder="", step=step)
        state, own_damage = _load(checkpoint, rank, script_state)
        # All ranks adopt the first error that any rank reports, so they all decide alike.
        damage = next(filter(None, all_gather(f"damage {tries}", own_damage)), b"")
        if not damage:
            if rank == 0:
                # An earlier job may have marked this checkpoint as damaged. It has just been read
                # without an error, so somebody has repaired it.
                checkpoint.forget_damage()
            return Resumed(step, checkpoint, state)
        # Free this state's memory before the next checkpoint is loaded.
        del state
        damaged.append(f"{checkpoint.url} is damaged: {damage.decode()}")
        if rank == 0:
            log.error("%s. It is left where it is, and the one before is tried", damaged[-1])
            checkpoint.note_damage(damage.decode())
    if damaged:
        raise ConfigError(
            f"{damaged[0]}, and no older checkpoint is whole. Restore one, or use another folder "
            "to begin at step 0"
        )
    return None


def _candidates(storage: Storage, expected_step: int | None) -> Iterator[int]:
    """Yield the steps of the checkpoints that were completed, the newest first."""
    listed = files.steps_among(storage.list())
    # `was_completed` also holds for a checkpoint that has lost its `.metadata` file. Such a
    # checkpoint is tried too, so that it is reported as damaged and not skipped silently.
    steps = (
        step for step in listed if Checkpoint.at(storage, subfolder="", step=step).was_completed
    )
    newest = next(steps, None)
    if expected_step is not None and (newest is None or newest < expected_step):
        raise RecoveryFailed(
            f"the job was to begin at step {expected_step}, but {storage.url} has no checkpoint of "
            "that step. All replica groups must see the same folder. Restart this group"
        )
    if newest is not None:
        yield newest
        yield from steps


def _load(
    checkpoint: Checkpoint, rank: int, script_state: Mapping[str, object]
) -> tuple[dict[str, object], bytes]:
    """Return (state, b""), or ({}, the error message) if the checkpoint is damaged."""
    try:
        return checkpoint.load(rank, script_state), b""
    except Damaged as damage:
        return {}, str(damage).encode(errors="replace")


def warn_of_later_checkpoints(storage: Storage, step: int) -> None:
    """Warn of checkpoints after `step` in the subfolders of other jobs.

    A running job saves into a subfolder once a newer job has taken its folder over (ownership.py).
    """
    for subfolder in subfolders_among(storage.list()):
        newest = newest_step(storage, subfolder)
        if newest is not None and newest > step:
            log.warning(
                "%s has a checkpoint of step %d, from a job that used this folder until another "
                "took it over. To go on with that job, give the Checkpointer that subfolder",
                storage.url_of(subfolder),
                newest,
            )
