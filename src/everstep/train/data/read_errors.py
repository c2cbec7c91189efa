"""What the error of a failed read says about its cause."""

import errno
import traceback
from collections.abc import Iterator

# These libraries raise errors of their own about connections, which are no OSError or lack a number.
_NETWORK_LIBRARIES = frozenset(
    {"aiohttp", "botocore", "http", "httpcore", "httpx", "requests", "urllib", "urllib3"}
)
# These numbers speak of one file. All others, such as EIO or ESTALE, speak of the storage.
_ERRNOS_OF_FILE = frozenset({errno.ENOENT, errno.EISDIR, errno.ENOTDIR, errno.EACCES, errno.EINVAL})
_STATUSES_OF_FILE = frozenset({404, 410})


class UnreadablePiece(Exception):
    """A loader cannot read a *piece* of its shard, such as the rest of one of several files.

    Once the job has given the piece up, the loader must pass over it, and read on.
    """

    def __init__(self, piece: str, why: str, *, is_of_storage: bool) -> None:
        super().__init__(f"{piece}: {why}")
        self.piece = piece
        self.why = why
        self.is_of_storage = is_of_storage


def is_of_storage(error: BaseException) -> bool:
    """Return whether the error, or one that has caused it, is of the network or of a device."""
    if isinstance(error, UnreadablePiece):
        return error.is_of_storage
    return any(map(_is_itself_of_storage, _chain_of(error)))


def _chain_of(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _is_itself_of_storage(error: BaseException) -> bool:
    libraries = {kind.__module__.partition(".")[0] for kind in type(error).__mro__}
    if libraries & _NETWORK_LIBRARIES:
        status = getattr(getattr(error, "response", None), "status_code", None)
        return getattr(error, "status", status) not in _STATUSES_OF_FILE
    if isinstance(error, ConnectionError | TimeoutError):
        return True
    # A decoder's OSError, such as "image file is truncated", has no number.
    number = error.errno if isinstance(error, OSError) else None
    return number is not None and number not in _ERRNOS_OF_FILE


def free_frames(error: BaseException) -> None:
    """Let go of the loader that has raised. Torch ends its workers only when it is freed."""
    for each in _chain_of(error):
        traceback.clear_frames(each.__traceback__)


def why_of(error: BaseException) -> str:
    """Return one line about the error. That of a DataLoader's worker ends a whole traceback."""
    if isinstance(error, UnreadablePiece):
        return error.why
    lines = str(error).strip().splitlines() or [""]
    if len(lines) > 1 and "Traceback" in lines[1]:
        return lines[-1]
    return f"{type(error).__name__}: {lines[0]}"
