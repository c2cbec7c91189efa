"""Keeps a job from starting at step 0 in a directory that is itself a torch checkpoint.

Release 0.5 wrote `everstep-final-*` with torch's own `save`. It omitted the step and the position
in the loop, so a Checkpointer cannot resume from it. A sharded model got a subdirectory per rank.
"""

import logging
import re

from everstep.replica_groups.checkpoints.files import METADATA
from everstep.storage.file_system import Storage

_FINAL_NAME = re.compile(r"everstep-final-\d{8}-\d{6}/?$")
_RANK_FOLDER = re.compile(r"[^.].*-\d+")
# The state of a job has a key with this ending for each wrapped module (replica_groups/ddp.py).
_KEY_OF_A_JOB = b".trained.which"

_CANNOT_RESUME = (
    "{folder} holds trained weights, but no `step-N` directory to resume from, so the job would "
    "start from step 0. If it is a `step-N` itself, give the Checkpointer its parent. If it is an "
    "`everstep-final-*` of release 0.5, it lacks the step: give the Checkpointer another "
    "directory, and load the weights before the loop. To get them as one file, run: python -m "
    "torch.distributed.checkpoint.format_utils dcp_to_torch {checkpoint} final.pt"
)
_IS_NOT_LOADED = (
    "%s holds a checkpoint that was not saved by a Checkpointer, so it is not loaded. To start "
    "from its weights, call torch.distributed.checkpoint.load() before the loop"
)

log = logging.getLogger("everstep")


def why_not_to_start(storage: Storage) -> str:
    """Return an error message if a directory without steps holds a job's weights, or else "".

    Any other torch checkpoint gets a warning, since the script may load that one itself.
    """
    names = storage.list()
    is_named_final = _FINAL_NAME.search(storage.url) is not None
    if METADATA in names:
        # The index is searched and not unpickled, since anybody may have written it.
        if is_named_final or _KEY_OF_A_JOB in (storage.read(METADATA) or b""):
            return _CANNOT_RESUME.format(folder=storage.url, checkpoint=storage.url)
        log.warning(_IS_NOT_LOADED, storage.url)
    elif is_named_final:
        for name in filter(_RANK_FOLDER.fullmatch, sorted(names)):
            if METADATA in storage.list(name):
                return _CANNOT_RESUME.format(folder=storage.url, checkpoint=storage.url_of(name))
    return ""
