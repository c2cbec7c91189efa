"""What `everstep checkpoints` says of each checkpoint."""

from collections.abc import Callable

import msgspec

from everstep.commands.checkpoints.progress import Progress
from everstep.storage.parallel import in_parallel
from everstep.storage.stored_checkpoint import State


class SkipSummary(msgspec.Struct):
    """Data that a training has skipped. `step` is the one that was made with the following data."""

    step: int
    steps: int
    text: str


class Summary(msgspec.Struct, kw_only=True):
    """One checkpoint. The fields are the keys of `--json`, and None means unknown."""

    step: int | None
    url: str
    # This is "MemoryCheckpointer" or "Checkpointer".
    checkpointer: str
    stage: str = ""
    state: State
    # This is "current" for the training that the next start resumes, and otherwise "abandoned-1",
    # "abandoned-2" and so on. Only an es.MemoryCheckpointer records it.
    training: str | None = None
    # Why it is damaged or set aside, if that is known, or that a rollback has chosen it.
    reason: str = ""
    saved_at: float | None = None  # seconds since the epoch
    bytes: int
    ranks: int | None = None
    objects: list[str] = []
    # The skips that have led to it. Only an es.MemoryCheckpointer records them.
    skips: list[SkipSummary] = []
    # It was saved after the training loop.
    is_final: bool = False
    # It has the weights at a `break`, and serves only an export.
    is_at_break: bool = False
    # No job deletes it, because of `keep_every` or a rollback.
    is_kept: bool = False
    # All of its data has just been read, and has its checksums.
    is_verified: bool = False


def summarize_each[CheckpointT](
    summarize: Callable[[CheckpointT, Progress | None], Summary],
    checkpoints: list[CheckpointT],
    verifying: Progress | None,
) -> list[Summary]:
    """A long job keeps hundreds, so look at several at once. But verify them one by one."""
    if verifying is not None:
        return [summarize(it, verifying) for it in checkpoints]
    return in_parallel(lambda it: summarize(it, None), checkpoints)
