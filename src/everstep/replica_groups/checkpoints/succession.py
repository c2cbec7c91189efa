"""Finds the checkpoints that a starting job may resume from, if several jobs have shared a folder.

One job owns a Checkpointer's folder, and each other job saves into a subfolder.

The surviving job is not always the folder's owner. It may have been started shortly before the
owner was cancelled, or have lost the folder to a duplicate job that has yielded since. So a
subfolder takes precedence if its newest checkpoint has a later step than the folder's, and was also
saved later. It counts only if its job began after any `everstep rollback`, and no Checkpointer was
given it as its own folder (ownership.py). But the subfolder may also be that of a different job,
which was given the same folder by mistake. The jobs' commands tell the two cases apart.

This does not check whether the subfolder's job still runs. All groups must come to the same result,
and a job that is about to replace a running one needs that one's checkpoint.

A job that resumes from a subfolder takes the subfolder's name as its own (files.py). So it deletes
none of the former owner's checkpoints, and its own checkpoints name the subfolder that has their
predecessors.
"""

import contextlib
from typing import NamedTuple

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import files
from everstep.replica_groups.checkpoints.ownership import possible_successors, subfolders_among
from everstep.replica_groups.checkpoints.reading import Checkpoint
from everstep.settings.redaction import command_digest
from everstep.storage.file_system import Storage

_CANNOT_TELL = (
    "two jobs have saved to {folder}, and this command does not identify which of them to "
    'continue. To continue the one at step {step}, write es.Checkpointer(manager, "{subfolder}"). '
    "For the other one, move that subdirectory out of {folder}"
)


class _Newest(NamedTuple):
    """The newest complete checkpoint of a subfolder, as its Proof (a file of digests) describes it.

    `job` is the name of the job that saved it. `command` is a digest of the script's path and
    arguments, or "" if none was stored.
    """

    subfolder: str
    step: int = -1
    saved_at: float = 0.0
    job: str = ""
    command: str = ""


def subfolder_by_step(storage: Storage) -> dict[int, str]:
    """Return the steps, the newest first, each with its subfolder or "". Some may be unfinished.

    Raises ConfigError if a subfolder has got further, and may or may not be this job's.
    """
    names = storage.list()
    places = dict.fromkeys(files.steps_among(names), "")
    subfolders = subfolders_among(names)
    if not subfolders:
        return places
    leading = _newest_in(storage, "")
    others = [_newest_in(storage, subfolder) for subfolder in possible_successors(storage)]
    for other in sorted(others, key=lambda it: it.saved_at):
        is_ahead = other.step > leading.step and other.saved_at > leading.saved_at
        if is_ahead and _is_same_job(storage, other, leading):
            steps = files.steps_among(storage.list(other.subfolder))
            places |= {step: other.subfolder for step in steps if step > leading.step}
            leading = other
    # The job falls back on the subfolder that it came from, if its own checkpoints are bad.
    if leading.job in subfolders:
        steps = files.steps_among(storage.list(leading.job))
        places = {step: leading.job for step in steps if step < leading.step} | places
    return dict(sorted(places.items(), reverse=True))


def _is_same_job(storage: Storage, other: _Newest, leading: _Newest) -> bool:
    """Return whether `other` is this job's, by the commands that saved it and `leading`."""
    own_command = command_digest()
    if other.command and other.command in (own_command, leading.command):
        return True
    if other.command and leading.command == own_command:
        return False
    url = storage.url_of(other.subfolder)
    raise ConfigError(_CANNOT_TELL.format(folder=storage.url, subfolder=url, step=other.step))


def _newest_in(storage: Storage, subfolder: str) -> _Newest:
    """Describe the newest complete checkpoint with no damaged Proof. Without one, `step` is -1."""
    for step in files.steps_among(storage.list(subfolder)):
        checkpoint = Checkpoint.at(storage, subfolder, step)
        if checkpoint.is_complete:
            with contextlib.suppress(files.Damaged):
                if proof := checkpoint.unverified_proof:
                    return _Newest(subfolder, step, proof.saved_at, proof.job, proof.command)
                return _Newest(subfolder, step)
    return _Newest(subfolder)
