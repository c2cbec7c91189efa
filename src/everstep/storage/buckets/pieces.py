"""Cuts what is written to a file into the pieces of an upload.

All pieces but the last have the same size, since Cloudflare R2 accepts no others.
"""

import contextlib
import io
from collections.abc import Callable
from typing import BinaryIO, Protocol, cast

# Each piece costs a request, and is held in memory while it is sent. So a file is cut into this many
# pieces, as far as their size stays within the two limits.
PIECES_WANTED = 16
PIECE_BYTES_MIN = 8 << 20
PIECE_BYTES_MAX = 64 << 20
# S3 allows 10,000 pieces, so those of a file above 560 GiB are larger. A file's size is an estimate.
PIECES_MAX = 9_000


class PieceUpload(Protocol):
    """An upload that has begun. Its object appears only when it is completed."""

    def send(self, piece: bytes) -> None: ...

    def complete(self) -> None: ...

    def abort(self) -> None: ...


def piece_bytes(file_bytes: int | None) -> int:
    """Return the size of the pieces of a file. Pass None if the file's size is unknown."""
    if file_bytes is None:
        return PIECE_BYTES_MAX
    wanted = min(max(file_bytes // PIECES_WANTED, PIECE_BYTES_MIN), PIECE_BYTES_MAX)
    size = max(wanted, file_bytes // PIECES_MAX)
    # Google takes only multiples of 256 KiB.
    return size - size % (1 << 20)


def write_in_pieces[ResultT](
    fill: Callable[[BinaryIO], ResultT],
    size: int,
    put: Callable[[bytes], object],
    begin_upload: Callable[[], PieceUpload],
) -> ResultT:
    """Upload what `fill` writes, in pieces of this size. A file of one piece goes to `put`."""
    upload: PieceUpload | None = None
    pending = io.BytesIO()

    def add(data: memoryview) -> None:
        nonlocal upload, pending
        while data:
            if pending.tell() == size:
                upload = upload or begin_upload()
                upload.send(pending.getvalue())
                pending = io.BytesIO()
            data = data[pending.write(data[: size - pending.tell()]) :]

    try:
        result = fill(writing_to(add))
        if upload is None:
            put(pending.getvalue())
        else:
            upload.send(pending.getvalue())
            upload.complete()
    except BaseException:
        if upload is not None:
            # If this fails too, S3's upload is aborted when old checkpoints are deleted. Google and
            # Azure drop theirs after a week.
            with contextlib.suppress(Exception):
                upload.abort()
        raise
    return result


def writing_to(accept: Callable[[memoryview], None]) -> BinaryIO:
    """Return a file that passes on what is written to it. `accept` must not keep its argument."""
    return cast(BinaryIO, _ForwardingFile(accept))


class _ForwardingFile(io.RawIOBase):
    def __init__(self, accept: Callable[[memoryview], None]) -> None:
        self._accept = accept
        self._written_bytes = 0

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._written_bytes

    def write(self, data: bytes) -> int:  # type: ignore[override]
        view = memoryview(data)
        if view.nbytes:
            self._accept(view.cast("B"))
            self._written_bytes += view.nbytes
        return view.nbytes
