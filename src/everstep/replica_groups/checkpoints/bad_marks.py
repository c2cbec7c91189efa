"""Marks an `es.Checkpointer`'s checkpoints as bad, so that no job resumes from them.

A group does this when its weights turn out to differ from the other groups', for the checkpoints
that it has saved since they were last found equal.

The mark is an empty file, which fits on a full disk. It names the history, so it also holds for a
save that is still under way, and not for a later history's save of the same step.
"""

import contextlib
import logging
from collections.abc import Sequence

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import files
from everstep.replica_groups.checkpoints.ownership import Ownership
from everstep.replica_groups.checkpoints.time_limit import call_with_timeout
from everstep.storage.file_system import Storage

# The other groups wait while the marks are written. The limit does not scale with the job, since
# only a few empty files are written.
TIMEOUT_S = 30.0

log = logging.getLogger("everstep")


def mark_as_bad(storage: Storage, ownership: Ownership, steps: Sequence[int]) -> None:
    """Mark this history's checkpoints of these steps. Any rank may, and a failure is logged."""
    marked: list[int] = []

    def mark() -> None:
        with contextlib.suppress(ConfigError):
            subfolder = ownership.current_subfolder(may_claim=False)
            for step in steps:
                folder = files.step_folder(subfolder, step)
                storage.write(f"{folder}/{files.bad_mark_name(ownership.history)}", lambda _: None)
                marked.append(step)

    call_with_timeout(mark, TIMEOUT_S)
    for step in steps:
        what = f"the checkpoint of step {step} may contain the mismatched weights"
        if step in marked:
            log.warning("%s, so no job will resume from it", what)
        else:
            log.error(
                "%s, but this could not be recorded in %s. If the job ends before its next "
                "checkpoint, use `everstep rollback STEP` to resume from an earlier one",
                what,
                storage.url,
            )
