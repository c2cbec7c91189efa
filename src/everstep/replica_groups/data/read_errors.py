"""Classifies and describes the exceptions from reading a shard of an `es.ShardedLoader`.

The job retries a transient error for much longer before it skips the data.
"""

import traceback

from everstep.core.error_kinds import ErrorKind, chain_of, classify_error
from everstep.storage.damaged_files import is_readable_file


class UnreadablePiece(Exception):
    """A loader cannot read a *piece* of its shard, such as the rest of one of several files.

    Once the job has decided to drop the piece, the loader must skip it, and read on.
    """

    def __init__(self, piece: str, why: str, *, is_transient: bool) -> None:
        super().__init__(f"{piece}: {why}")
        self.piece = piece
        self.why = why
        self.is_transient = is_transient


def is_transient_error(error: BaseException, source: str) -> bool:
    """Return whether the read may work later, although other data can be read now.

    `source` is the path or URL that was read, or "" if unknown. This may access the storage.
    """
    if isinstance(error, UnreadablePiece):
        return error.is_transient
    kind = classify_error(error)
    if kind is ErrorKind.TRUNCATED:
        # A file system knows where a file ends. Any other source may be a download that has failed.
        # In a chained URL of fsspec's, such as "gzip://a::/data/a.gz", the file comes last.
        return not is_readable_file(source.rpartition("::")[2].removeprefix("file://"))
    return kind in (ErrorKind.TRANSIENT, ErrorKind.OUT_OF_GPU_MEMORY)


def free_frames(error: BaseException) -> None:
    """Let go of the loader that has raised. Torch ends its workers only when it is freed."""
    for each in chain_of(error):
        traceback.clear_frames(each.__traceback__)


def why_of(error: BaseException) -> str:
    """Return one line about the error. For a DataLoader's worker, use its traceback's last."""
    if isinstance(error, UnreadablePiece):
        return error.why
    lines = str(error).strip().splitlines() or [""]
    if len(lines) > 1 and "Traceback" in lines[1]:
        return lines[-1]
    return f"{type(error).__name__}: {lines[0]}"
