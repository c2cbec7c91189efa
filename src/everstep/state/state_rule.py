"""Decides after a restart whether a loader continues from its `state_dict()`, or is read again.

A state may be incomplete: a shuffled stream of the `datasets` library omits its buffer, and
torchdata omits the workers' random number generators. So a state is stored with a checksum of
the batch that came next. seeker.py and memory/loaders/ both follow this rule.
"""

import enum
from collections.abc import Callable

from everstep.state.batch_checksum import UNKNOWN


class Outcome(enum.Enum):
    """Where `try_state` has left the loader."""

    # The state is loaded, and has led to the expected batch.
    VERIFIED = enum.auto()
    # The loader repeats its pass, and the caller must read forward to the position.
    READ_FORWARD = enum.auto()
    # The state is loaded. The loader does not repeat its pass, so reading it again would not help.
    UNVERIFIED = enum.auto()


def try_state(
    *,
    checksum: int,
    batches_read: int,
    workers: int,
    load: Callable[[], bool],
    repeats_pass: Callable[[], bool],
) -> Outcome:
    """Choose how to return to a state that was taken after `batches_read` batches of a pass.

    `load` loads the state, and returns whether the next batch has the stored `checksum`.
    `repeats_pass` returns whether the loader can begin the pass with the same batch as before.

    Opening a loader may advance its epoch, so a loader that repeats its pass gets the state only if
    a match would verify it. Any other loader gets the state in any case.
    """
    # A worker's first batch is right whatever the other workers have lost. And before the first
    # read, many loaders still report the end of their previous pass.
    is_conclusive = checksum != UNKNOWN and batches_read >= max(1, workers)
    if is_conclusive and load():
        return Outcome.VERIFIED
    if repeats_pass():
        return Outcome.READ_FORWARD
    load()
    return Outcome.UNVERIFIED


def workers_of(loader: object) -> int:
    return getattr(loader, "num_workers", 0) or 0
