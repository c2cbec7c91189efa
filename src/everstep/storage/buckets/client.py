"""Makes each call to a bucket once, with a client in this process.

A client reads its credentials only when it is made, and temporary ones expire. So a call that fails
drops the client, and the next try gets a new one.
"""

import contextlib
import itertools
import math
import posixpath
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, BinaryIO, Protocol

from everstep.storage.buckets import pieces, s3
from everstep.storage.buckets.errors import WrongSetup, translated

AZURE_PROTOCOLS = frozenset({"abfs", "az"})
# On these storages, an object appears atomically when its upload ends.
PROTOCOLS = frozenset({"s3", "s3a", "gs", "gcs", *AZURE_PROTOCOLS})
# Making a client takes a fraction of a second of CPU time, and may ask a service for credentials. So
# in an outage, a process makes one at most this often.
RENEW_EVERY_S = 0.5
# adlfs sends the pieces of one `write` at once. Google takes the pieces of an upload only in order.
AZURE_PIECES_AT_ONCE = 4


# When this process has last made fsspec forget the clients of each class.
_renewed_at: dict[type, float] = {}


class Bucket(Protocol):
    """A folder in a bucket. Names are relative to it, and any thread may call the methods.

    They raise the errors of errors.py, and FileNotFoundError, which may be wrong.
    """

    @property
    def is_s3(self) -> bool: ...

    def list(self, folder: str, entries_max: int | None) -> dict[str, int]:
        """Return the names with their sizes. On S3, stop once there are more than `entries_max`."""

    def size(self, name: str) -> int: ...

    def read(self, name: str, start: int | None, end: int | None) -> bytes: ...

    def read_into(self, name: str, start: int, target: memoryview) -> None: ...

    def write[Result](
        self, name: str, fill: Callable[[BinaryIO], Result], size: int | None
    ) -> Result:
        """Create an object of about this size with `fill(file)`. If that raises, none appears."""

    def copy(self, name: str, new_name: str) -> None: ...

    def delete(self, name: str) -> None: ...

    def delete_if_empty(self, folder: str) -> None: ...

    def uploads(self, prefix: str, count_max: int) -> Sequence[tuple[str, str]]:
        """Return the name and the id of each open upload to S3 whose name begins with `prefix`."""

    def abort(self, name: str, upload_id: str) -> None: ...


def protocol_of(url: str) -> str:
    """Return a URL's protocol, or "" for a path and for a chain of fsspec's file systems."""
    protocol, separator, _ = url.partition("://")
    return protocol if separator and "::" not in url else ""


def protocols_of(client_class: Any) -> frozenset[str]:
    own = client_class.protocol
    return frozenset([own] if isinstance(own, str) else own)


def list_with(fs: Any, path: str) -> dict[str, int]:
    """Return the names in a folder of any fsspec file system, with their sizes."""
    fs.invalidate_cache()
    entries = fs.ls(path, detail=True)
    sizes = {entry["name"].rstrip("/"): entry.get("size") or 0 for entry in entries}
    # If `path` is a file, `ls` returns that file itself. Ignore it.
    return {posixpath.basename(name): size for name, size in sizes.items() if name != path}


class BucketClient:
    """A Bucket whose client is in this process."""

    def __init__(self, url: str, client_class: Any) -> None:
        self._url = url
        self._class = client_class
        self.is_s3 = "s3" in protocols_of(client_class)
        self._is_azure = not AZURE_PROTOCOLS.isdisjoint(protocols_of(client_class))
        # The lock guards the client and the folder's path, which are made when they are needed.
        self._lock = threading.Lock()
        self._opened: tuple[Any, str] | None = None

    def list(self, folder: str, entries_max: int | None) -> dict[str, int]:
        with self._calling(folder) as (fs, path):
            if not self.is_s3:
                return list_with(fs, path)
            sizes: dict[str, int] = {}
            for page in s3.listing_pages(fs, path):
                sizes |= page
                if entries_max is not None and len(sizes) > entries_max:
                    break
            return sizes

    def size(self, name: str) -> int:
        with self._calling(name) as (fs, path):
            if self.is_s3:
                return s3.size(fs, path)
            fs.invalidate_cache()
            return int(fs.info(path)["size"] or 0)

    def read(self, name: str, start: int | None, end: int | None) -> bytes:
        with self._calling(name) as (fs, path):
            return bytes(fs.cat_file(path, start=start, end=end))

    def read_into(self, name: str, start: int, target: memoryview) -> None:
        with self._calling(name) as (fs, path):
            if self.is_s3:
                s3.download(fs, path, start, target)
            else:
                target[:] = fs.cat_file(path, start=start, end=start + len(target))

    def write[Result](
        self, name: str, fill: Callable[[BinaryIO], Result], size: int | None
    ) -> Result:
        piece_bytes = pieces.piece_bytes(size)

        def put(data: bytes) -> None:
            if self.is_s3:
                s3.put(fs, path, data)
            else:
                fs.pipe_file(path, data)

        def begin_upload() -> pieces.PieceUpload:
            if self.is_s3:
                return s3.begin_upload(fs, path, piece_bytes)
            file = fs.open(path, "wb", block_size=piece_bytes)
            return FileUpload(fs, path, file, AZURE_PIECES_AT_ONCE if self._is_azure else 1)

        with self._calling(name) as (fs, path):
            try:
                return pieces.write_in_pieces(fill, piece_bytes, put, begin_upload)
            except FileNotFoundError as error:
                if self.is_s3:
                    raise
                # gcsfs's own message is only the request's URL.
                text = f"the bucket does not exist, or has dropped the upload ({error})"
                raise FileNotFoundError(text) from None

    def copy(self, name: str, new_name: str) -> None:
        with self._calling("") as (fs, root):
            fs.invalidate_cache()
            fs.cp_file(f"{root}/{name}", f"{root}/{new_name}")

    def delete(self, name: str) -> None:
        with self._calling(name) as (fs, path):
            fs.rm_file(path)

    def delete_if_empty(self, folder: str) -> None:
        """Delete a folder that a bucket with a hierarchical namespace has kept. S3 keeps none."""
        assert folder, "`rmdir` would delete the bucket"
        if self.is_s3:
            return
        with self._calling(folder) as (fs, path):
            with contextlib.suppress(FileNotFoundError):
                if list_with(fs, path):
                    return
            with contextlib.suppress(FileNotFoundError):
                if fs.info(path).get("type") == "directory":
                    # gcsfs needs the first call, and adlfs the second. Neither deletes a folder
                    # that has got a file meanwhile.
                    fs.rmdir(path)
                    fs.rm_file(path)

    def uploads(self, prefix: str, count_max: int) -> Sequence[tuple[str, str]]:
        with self._calling(prefix) as (fs, path):
            found = itertools.islice(s3.open_uploads(fs, path), count_max)
            return [(prefix + rest, upload_id) for rest, upload_id in found]

    def abort(self, name: str, upload_id: str) -> None:
        with self._calling(name) as (fs, path):
            s3.abort_upload(fs, path, upload_id)

    @contextlib.contextmanager
    def _calling(self, name: str) -> Iterator[tuple[Any, str]]:
        """Yield the client and the name's path. Translate an error, and drop the client for it."""
        try:
            fs, root = self._open()
            yield fs, f"{root}/{name}" if name else root
        except Exception as error:
            # Each client has its own exception classes.
            common = translated(error)
            if not isinstance(common, FileNotFoundError):
                self._drop_client()
            if common is error:
                raise
            raise common from error

    def _open(self) -> tuple[Any, str]:
        import fsspec  # type: ignore[import-untyped]

        with self._lock:
            if self._opened is None:
                try:
                    fs, root = fsspec.core.url_to_fs(self._url)
                except (ValueError, ImportError, FileNotFoundError) as error:
                    raise WrongSetup(error) from error
                self._opened = (fs, root.rstrip("/"))
            return self._opened

    def _drop_client(self) -> None:
        with self._lock:
            self._opened = None
            if time.monotonic() > _renewed_at.get(self._class, -math.inf) + RENEW_EVERY_S:
                _renewed_at[self._class] = time.monotonic()
                self._class.clear_instance_cache()


class FileUpload:
    """An upload through an open file of fsspec."""

    def __init__(self, fs: Any, path: str, file: Any, pieces_at_once: int = 1) -> None:
        self._fs = fs
        self._path = path
        self._file = file
        self._pieces_at_once = pieces_at_once
        self._pending: list[bytes] = []

    def send(self, piece: bytes) -> None:
        self._pending.append(piece)
        if len(self._pending) == self._pieces_at_once:
            self._write_pending()

    def complete(self) -> None:
        self._write_pending()
        self._file.close()

    def abort(self) -> None:
        # Closing the file, as its finalizer would too, uploads the truncated data.
        with contextlib.suppress(Exception):
            self._file.discard()
        with contextlib.suppress(AttributeError):
            self._file.closed = True
        self._fs.rm_file(self._path)

    def _write_pending(self) -> None:
        data = b"".join(self._pending)
        self._pending.clear()
        self._file.write(data)
