"""Reads and writes the files in a job's checkpoint folder, on a disk or any fsspec file system.

A call that fails is retried, and raises StorageFailed after the last try. A file counts as missing
only if a listing of its folder lacks it. fsspec's `exists` and `isdir` are never used, since they
return False on any error.

es.MemoryCheckpointer writes only with the `create` methods, which neither rename nor overwrite, and
so work on a mounted bucket too.

Names are relative to the folder, with `/` between their parts.
"""

import contextlib
import copy
import errno
import logging
import math
import mmap
import os
import posixpath
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, Self

from everstep.errors import ConfigError
from everstep.net.file_sync import sync_file, sync_folder
from everstep.storage import local_files
from everstep.storage.buckets import client, pieces
from everstep.storage.buckets.client import Bucket, BucketClient, FileUpload
from everstep.storage.buckets.errors import NoCredentials, WrongSetup
from everstep.storage.buckets.process import SHARED_PROCESS, ClientProcess, RemoteBucket
from everstep.storage.clock import REAL_CLOCK, Clock
from everstep.storage.locations import is_url
from everstep.storage.parallel import in_parallel

# The maximum number of tries of one call.
TRIES_MAX = 8
# The default for the sum of the pauses between those tries. The pause doubles after each try.
RETRY_S = 4.0
# With `fails_fast`, a permanent error is retried only for this long.
PERMANENT_RETRY_S = 1.0
# A URL's file is read in ranges of this size, several at once. Each range is retried by itself.
RANGE_BYTES = 32 << 20
# A storage that `has_own_client` starts a client process for each file that is larger than this.
OWN_CLIENT_BYTES_MAX = 32 << 20
# The maximum number of entries in a folder on S3. Listing takes one request per 1,000 entries, and
# the folder is listed for each checkpoint.
S3_ENTRIES_MAX = 10_000
# The suffix of a file's name until the file is complete.
TEMPORARY_SUFFIX = ".tmp"

# This file keeps the folder from being empty, on a storage that reports an empty folder as missing.
_PLACEHOLDER = ".everstep"
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_WRONG_FOLDER_ERRORS = (
    PermissionError,
    NotADirectoryError,
    FileExistsError,
    FileNotFoundError,
    NotImplementedError,
    WrongSetup,
    NoCredentials,
)
# A file system answers with one of these if it has no such operation, or allows no such path.
_UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EXDEV, errno.EROFS, errno.ENAMETOOLONG)


log = logging.getLogger("everstep")


class StorageFailed(ConfigError):
    """A call to the storage has failed on every try. A restart of the group may still succeed."""

    @property
    def is_permanent(self) -> bool:
        """Whether a folder, bucket, permission or operation is missing, so that waiting is futile."""
        return _is_permanent(self.__cause__)

    @property
    def lacks_credentials(self) -> bool:
        """Whether the client has got no credentials. That is permanent only if it lasts."""
        return isinstance(self.__cause__, NoCredentials)


class WriteCanceled(Exception):
    """The data is no longer wanted, or may have changed. The call that raises this is not retried."""


class SaveAbandoned(Exception):
    """The save has timed out or was cancelled. The call that raises this is not retried."""


class Upload(NamedTuple):
    """A large file that is on its way to S3, or whose writer has died.

    S3 keeps and bills its parts until it is completed or aborted. No listing of files shows them.
    """

    name: str
    id: str


def is_full(error: BaseException | None) -> bool:
    """Tell whether the error says that a disk or a quota is full."""
    return isinstance(error, OSError) and error.errno in _NO_SPACE


def _is_permanent(error: BaseException | None) -> bool:
    is_unsupported = isinstance(error, OSError) and error.errno in _UNSUPPORTED
    return is_unsupported or isinstance(error, _WRONG_FOLDER_ERRORS)


def _free_nothing() -> bool:
    return False


class Storage:
    """One folder of checkpoints. Any thread may use it."""

    def __init__(
        self,
        url: str | Path,
        retry_s: float,
        *,
        makes_root: bool = True,
        fails_fast: bool = False,
        has_own_client: bool = False,
        clock: Clock = REAL_CLOCK,
    ) -> None:
        """`retry_s` is the sum of the pauses between the tries of one call.

        Without `makes_root` a missing folder is an error, since it may only be unmounted. With
        `fails_fast`, the time of the tries counts toward `retry_s`, and a permanent error is raised
        almost at once. A name that is missing on a mounted file system always gets all tries.

        A bucket's client runs in another process (buckets/). `has_own_client` is for an agent, which
        does not fork, and whose heartbeats must start no process.
        """
        self.retry_s = retry_s
        self.clock = clock
        self.url = str(url).rstrip("/") or str(url)
        self._makes_root = makes_root
        self._fails_fast = fails_fast
        self._has_own_client = has_own_client
        # An absolute path needs no fsspec for most calls, which keeps that out of the agent.
        self.is_local = os.path.isabs(self.url) and not is_url(self.url)
        # `_open` sets one of these two.
        self._opened_bucket: Bucket | None = None
        self._file_system: Any = None
        self._root = self.url.rstrip("/")

    def open(self) -> Self:
        """Find the file system that the URL names. Raises ConfigError if fsspec cannot.

        Otherwise the first call does that, on the thread that makes it.
        """
        try:
            self._open()
        except WrongSetup as error:
            raise ConfigError(f"checkpoints cannot be written to {self.url}: {error}") from error
        return self

    def _open(self) -> None:
        import fsspec  # type: ignore[import-untyped]

        if not self._has_own_client and (bucket := RemoteBucket.open(SHARED_PROCESS, self.url)):
            self._opened_bucket = bucket
            return
        try:
            client_class = fsspec.get_filesystem_class(client.protocol_of(self.url) or "file")
            if not client.PROTOCOLS.isdisjoint(client.protocols_of(client_class)):
                self._opened_bucket = BucketClient(self.url, client_class)
                return
            if self.is_local:
                file_system, root = fsspec.filesystem("file"), self.url
            else:
                file_system, root = fsspec.core.url_to_fs(self.url)
        except (OSError, ValueError, ImportError) as error:
            raise WrongSetup(error) from error
        self._root = root.rstrip("/")
        if not is_url(self.url):
            # Keep the absolute path, since the script may change its working directory later.
            self.url = root
        self.is_local = type(file_system) is fsspec.get_filesystem_class("file")
        self._file_system = file_system

    @property
    def _bucket(self) -> Bucket | None:
        """The bucket, if the URL names one. All other storages have `_fs`."""
        if not self.is_local and self._opened_bucket is None and self._file_system is None:
            self._open()
        return self._opened_bucket

    @property
    def _fs(self) -> Any:
        if self._file_system is None:
            self._open()
        return self._file_system

    def with_retries(self, retry_s: float) -> Storage:
        other = copy.copy(self)
        other.retry_s = retry_s
        return other

    def beside(self, url: str) -> Storage:
        """Return another folder on the same storage, with the same settings."""
        return Storage(
            url,
            self.retry_s,
            makes_root=self._makes_root,
            fails_fast=self._fails_fast,
            has_own_client=self._has_own_client,
            clock=self.clock,
        )

    def url_of(self, name: str) -> str:
        return posixpath.join(self.url, name) if name else self.url

    # ---- reading

    def list(self, folder: str = "") -> dict[str, int]:
        """Return the names in a folder with their sizes, or {} if the folder does not exist."""
        return self._retry("listed", folder, lambda: self._list(folder))

    def names(self, folder: str = "") -> set[str]:
        """Return the names in a folder. This is cheaper than `list`, and has no limit."""
        return self._retry("listed", folder, lambda: self._names(folder))

    def list_without_making(self) -> dict[str, int]:
        """Return `list()`, but raise StorageFailed in place of making a folder that is missing."""
        return self._retry("listed", "", lambda: self._ls(""))

    def read(self, name: str, start: int | None = None, end: int | None = None) -> bytes | None:
        """Return a file's bytes, or a range of them. None means that the file is not there."""

        def read() -> bytes | None:
            try:
                if self.is_local and start is None and end is None:
                    with local_files.open_for_reading(self._path(name)) as file:
                        return file.read()
                return self._read(name, start, end)
            except FileNotFoundError:
                # If the folder's listing has the file, the error is wrong, and the read is retried.
                if self._is_listed(name):
                    raise
                return None

        return self._retry("read", name, read)

    def read_start(self, name: str, size: int) -> bytes | None:
        """Return up to `size` bytes from a file's start. None means that the file is not there."""

        def read() -> bytes | None:
            try:
                if self.is_local:
                    with local_files.open_for_reading(self._path(name)) as file:
                        return file.read(min(size, os.fstat(file.fileno()).st_size))
                return self._read(name, 0, size)
            except FileNotFoundError:
                if self._is_listed(name):
                    raise
                return None
            except OSError as error:
                # A bucket refuses any range of an empty file.
                if error.errno == errno.EINVAL and self.size(name) == 0:
                    return b""
                raise

        return self._retry("read", name, read)

    def size(self, name: str, *, is_expected: bool = True) -> int | None:
        """Return a file's size, or None. Only if it `is_expected` does a listing confirm None."""

        def size() -> int | None:
            try:
                if self.is_local:
                    # NFS refreshes a file's size when it is opened.
                    with local_files.open_for_reading(self._path(name)) as file:
                        return os.fstat(file.fileno()).st_size
                if bucket := self._bucket:
                    return bucket.size(name)
                self._fs.invalidate_cache()
                return int(self._fs.info(self._path(name))["size"])
            except FileNotFoundError, NotADirectoryError, IsADirectoryError:
                if is_expected and self._is_listed(name):
                    raise
                return None

        return self._retry("read", name, size)

    def read_into(self, name: str, start: int, target: memoryview) -> None:
        """Fill `target` with a file's bytes from `start` on. The file must have that many."""

        def read_range(offset: int, part: memoryview) -> None:
            first = start + offset
            if self.is_local:
                local_files.read_into(self._path(name), first, part)
            elif bucket := self._bucket:
                bucket.read_into(name, first, part)
            else:
                part[:] = self._read(name, first, first + len(part))

        def read_with_retries(offset: int) -> None:
            part = target[offset : offset + range_bytes]
            self._retry("read", name, lambda: read_range(offset, part))

        range_bytes = len(target) if self.is_local else RANGE_BYTES
        if target:
            in_parallel(read_with_retries, range(0, len(target), range_bytes))

    def map(self, name: str) -> memoryview:
        """Map a file of a storage that `is_local`. Changes to the memory do not reach the file."""

        def map_file() -> memoryview:
            with local_files.open_for_reading(self._path(name)) as file:
                return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))

        return self._retry("read", name, map_file)

    def _read(self, name: str, start: int | None, end: int | None) -> bytes:
        if bucket := self._bucket:
            return bucket.read(name, start, end)
        return bytes(self._fs.cat_file(self._path(name), start=start, end=end))

    def _names(self, folder: str) -> set[str]:
        if bucket := self._bucket:
            try:
                return set(bucket.list(folder, None))
            except FileNotFoundError:
                # S3 reports only a missing bucket. The others also report a folder without files.
                if bucket.is_s3:
                    raise
                return set()
        if not self.is_local:
            return set(self._list(folder))
        try:
            return local_files.names(self._path(folder) or "/")
        except FileNotFoundError:
            if not folder or self._is_listed(folder):
                raise
        except NotADirectoryError:
            if not folder or not os.path.isdir(self._root):
                raise
        return set()

    def _list(self, folder: str) -> dict[str, int]:
        if self._is_s3:
            return self._ls(folder)
        is_root = not folder
        try:
            return self._ls(folder)
        except NotADirectoryError:
            # The error stands if the root is a file. It is also raised if it proves wrong, since
            # the folder's content is then unknown.
            if is_root or self._bucket or self._fs.info(self._path(folder))["type"] == "directory":
                raise
            # A plain file has the subfolder's name, so the subfolder counts as missing.
            return {}
        except FileNotFoundError:
            if is_root and self._makes_root:
                return self._list_missing_root()
            if is_root and self._bucket:
                return {}
            if is_root:
                raise
            # The error may be wrong. If the parent's listing has the subfolder, try once more.
            # Listing the parent also refreshes NFS's cache.
            return self._ls(folder) if self._is_listed(folder) else {}

    def _list_missing_root(self) -> dict[str, int]:
        """Write a placeholder into the root folder, which was not found, and list the folder again.

        Some storages report an empty folder as not found. So the error may mean that the folder is
        empty, or that the look-up has failed. With the placeholder in it the folder is not empty,
        so a second "not found" is a real failure.
        """
        self._write(_PLACEHOLDER, lambda _: None)
        return self._ls("")

    def _ls(self, folder: str) -> dict[str, int]:
        if (bucket := self._bucket) is None:
            return client.list_with(self._fs, self._path(folder))
        has_limit = bucket.is_s3 and self._makes_root
        sizes = bucket.list(folder, S3_ENTRIES_MAX if has_limit else None)
        if has_limit and len(sizes) > S3_ENTRIES_MAX:
            raise ConfigError(
                f"{self.url_of(folder)} has more than {S3_ENTRIES_MAX:,} entries, which is the "
                "limit for a directory of checkpoints on S3. Give the Checkpointer a "
                f"directory of its own, such as {self.url_of('checkpoints')}, and a smaller "
                "`keep`"
            )
        return sizes

    def _is_listed(self, name: str) -> bool:
        folder, basename = posixpath.split(name)
        return basename in (self._list(folder) if self._makes_root else self._names(folder))

    # ---- writing each name only once

    def make_root(self) -> None:
        """Make the storage's own folder, with its parents. A bucket is never made."""

        def make() -> None:
            if self.is_local:
                os.makedirs(self._root, exist_ok=True)
            elif not self._bucket:
                self._fs.makedirs(self._root, exist_ok=True)

        self._retry("made", "", make)

    def make_folder(self, folder: str) -> None:
        """Make a subfolder on a mounted file system. Elsewhere, creating a file does that."""
        if self.is_local:
            self._retry("made", folder, lambda: local_files.make_folders(self._root, folder))

    def create(self, name: str, blocks: Callable[[], Iterable[bytes]], size: int) -> None:
        """Write a new file durably. Each try calls `blocks`, which yields about `size` bytes.

        No other writer may use this name. On a disk, the file is visible before it is complete.
        """
        self._retry("written", name, lambda: self._create(name, blocks(), size))

    def create_empty(self, name: str) -> None:
        """Create an empty file that need not survive a loss of power."""

        def create() -> None:
            # An earlier try may have created it, although it reported an error.
            with contextlib.suppress(FileExistsError):
                self._create(name, (), 0, is_durable=False)

        self._retry("written", name, create)

    def create_if_missing(self, name: str, data: bytes = b"") -> None:
        """Write a small file durably, unless another writer has. Its data must mean the same."""

        def create() -> None:
            size = self.size(name, is_expected=False)
            if size == 0 and data:
                # Its writer has died before it could write the data.
                self.delete(name)
            elif size is not None:
                return
            try:
                self._create(name, [data], len(data))
            except FileExistsError, PermissionError:
                # A bucket that forbids overwriting reports the other writer's file as the latter.
                if not self._is_listed(name) or (data and not self.size(name)):
                    raise

        self._retry("written", name, create)

    def _create(
        self, name: str, blocks: Iterable[bytes], size: int, *, is_durable: bool = True
    ) -> None:
        def fill(file: BinaryIO) -> None:
            for block in blocks:
                file.write(block)

        if self.is_local:
            local_files.create(self._root, name, blocks, is_durable=is_durable)
        elif (bucket := self._bucket) is None:
            self._stream(name, fill, size)
        elif self._has_own_client and size > OWN_CLIENT_BYTES_MAX:
            with contextlib.closing(ClientProcess()) as process:
                (RemoteBucket.open(process, self.url) or bucket).write(name, fill, size)
        else:
            bucket.write(name, fill, size)

    def _stream(self, name: str, fill: Callable[[BinaryIO], None], size: int) -> None:
        fs = self._fs
        path = self._path(name)
        piece_bytes = pieces.piece_bytes(size)
        self._make_folder_of(name)
        pieces.write_in_pieces(
            fill,
            piece_bytes,
            put=lambda data: fs.pipe_file(path, data),
            begin_upload=lambda: FileUpload(fs, path, fs.open(path, "wb", block_size=piece_bytes)),
        )

    # ---- writing with renames

    def write[Result](
        self,
        name: str,
        fill: Callable[[BinaryIO], Result],
        make_room: Callable[[], bool] = _free_nothing,
    ) -> Result:
        """Write a file by calling `fill(file)`, once for each try, and return `fill`'s result.

        `make_room` is called when the disk is full, and returns whether it has deleted anything.
        """
        return self._retry("written", name, lambda: self._write(name, fill), make_room)

    def put(self, name: str, data: bytes, make_room: Callable[[], bool] = _free_nothing) -> None:
        """Write a file atomically: a reader sees all of it or nothing."""

        def put() -> None:
            if bucket := self._bucket:
                bucket.write(name, lambda file: file.write(data), len(data))
            else:
                self._write(name + TEMPORARY_SUFFIX, lambda file: file.write(data))
                self._rename(name + TEMPORARY_SUFFIX, name)

        self._retry("written", name, put, make_room)

    def move(self, name: str, new_name: str) -> None:
        def move() -> None:
            try:
                if bucket := self._bucket:
                    bucket.copy(name, new_name)
                    bucket.delete(name)
                else:
                    self._make_folder_of(new_name)
                    self._rename(name, new_name)
            except FileNotFoundError:
                # An earlier try may have moved the file, although it reported an error.
                if not self._is_listed(new_name):
                    raise

        self._retry("moved", name, move)

    def rename_folder(self, folder: str, new_folder: str) -> bool:
        """Rename a folder atomically. Return False if this storage cannot do that."""
        if not self.is_local:
            return False
        self.move(folder, new_folder)
        return True

    def copy(self, name: str, new_name: str) -> None:
        """Copy a file. A bucket does that by itself, without a download."""

        def copy() -> None:
            if bucket := self._bucket:
                bucket.copy(name, new_name)
            else:
                self._make_folder_of(new_name)
                self._fs.cp_file(self._path(name), self._path(new_name))

        self._retry("copied", name, copy)

    def sync(self, file: BinaryIO) -> None:
        """Make what was written to this file so far survive a loss of power."""
        if not self._bucket and getattr(self._fs, "local_file", False):
            file.flush()
            sync_file(file.fileno())

    def _write[Result](self, name: str, fill: Callable[[BinaryIO], Result]) -> Result:
        if bucket := self._bucket:
            return bucket.write(name, fill, None)
        self._make_folder_of(name)
        try:
            with self._fs.open(self._path(name), "wb") as file:
                result = fill(file)
                self.sync(file)
        except Exception:
            # Delete the partial file, which would otherwise use up space on a full disk.
            with contextlib.suppress(Exception):
                self._fs.rm_file(self._path(name))
            raise
        return result

    def _make_folder_of(self, name: str) -> None:
        self._fs.makedirs(posixpath.dirname(self._path(name)), exist_ok=True)

    def _rename(self, name: str, new_name: str) -> None:
        old = self._path(name)
        new = self._path(new_name)
        if not self.is_local:
            self._fs.mv(old, new)
            return
        # fsspec's `mv` is not used: if the rename fails it copies the file, which is not atomic.
        os.replace(old, new)
        sync_folder(posixpath.dirname(new))

    # ---- deleting

    def delete(self, name: str) -> None:
        """Delete a file. A missing one is no error, if the folder's listing lacks it too."""

        def delete() -> None:
            try:
                if bucket := self._bucket:
                    bucket.delete(name)
                else:
                    (os.unlink if self.is_local else self._fs.rm_file)(self._path(name))
            except FileNotFoundError:
                if self._is_listed(name):
                    raise

        self._retry("deleted", name, delete)

    def delete_if_empty(self, folder: str) -> None:
        """Delete the folder if it exists and is empty."""

        def delete() -> None:
            if bucket := self._bucket:
                bucket.delete_if_empty(folder)
            elif not self._makes_root and self.is_local:
                # Another node may add to the folder, or delete it, at the same time.
                with contextlib.suppress(OSError):
                    os.rmdir(self._path(folder))
            elif not self._list(folder) and self._is_listed(folder):
                self._fs.rmdir(self._path(folder))

        self._retry("deleted", folder, delete)

    def uploads(self, prefix: str) -> Sequence[Upload]:
        """Return the open uploads whose names begin with `prefix`. Only S3 has any."""

        def uploads() -> Sequence[Upload]:
            bucket = self._bucket
            if bucket is None or not bucket.is_s3:
                return []
            # Beyond the limit, the rest is left for a later call.
            return [Upload(*it) for it in bucket.uploads(prefix, S3_ENTRIES_MAX)]

        return self._retry("searched for uploads", "", uploads)

    def abort(self, upload: Upload) -> None:
        """Delete the upload's parts. It is not an error if the upload has ended meanwhile."""
        bucket = self._bucket
        assert bucket is not None
        self._retry("aborted", upload.name, lambda: bucket.abort(upload.name, upload.id))

    # ---- every call

    def _retry[Result](
        self,
        verb: str,
        name: str,
        call: Callable[[], Result],
        make_room: Callable[[], bool] = _free_nothing,
    ) -> Result:
        # With `retry_s` = 4 the pauses are 1/32, 1/16, ..., 1 and 2 seconds, almost 4 in all.
        pauses_s = [self.retry_s / 2**number for number in range(TRIES_MAX - 1, 0, -1)]
        was_full = False
        failed_at = math.inf
        while True:
            try:
                return call()
            except SaveAbandoned, WriteCanceled, ConfigError:
                raise
            except Exception as error:
                # Catch everything, since each fsspec backend has its own exception classes.
                failure = error
            # `make_room` deletes a checkpoint, so it is called only after two "disk full" errors in
            # a row. If it has deleted one, the call is repeated at once, and uses up no try.
            if was_full and is_full(failure) and make_room():
                continue
            was_full = is_full(failure)
            if (
                isinstance(failure, NoCredentials)
                and failed_at == math.inf
                and self.retry_s > RETRY_S
            ):
                text = "%s: %s. Trying again for %g s"
                log.warning(text, self.url, failure, self.retry_s)
            failed_at = min(failed_at, self.clock.now())
            if not pauses_s or self.clock.now() > failed_at + self._limit_s(failure):
                raise StorageFailed(
                    f"{self.url_of(name)} cannot be {verb}: {type(failure).__name__}: {failure}"
                ) from failure
            self.clock.sleep(pauses_s.pop(0))

    def _limit_s(self, error: Exception) -> float:
        """Return for how long a call is retried after its first error, if it has tries left."""
        # Another node may just have created a missing name. A mounted file system may also be
        # about to come back, or may remember the name as missing.
        may_appear = self.is_local and isinstance(error, FileNotFoundError)
        if may_appear or not self._fails_fast:
            return math.inf
        # botocore asks a node's role once, and waits a second. That is an agent's whole `retry_s`.
        if isinstance(error, NoCredentials):
            return math.inf if self._has_own_client else self.retry_s
        return PERMANENT_RETRY_S if _is_permanent(error) else self.retry_s

    @property
    def _is_s3(self) -> bool:
        bucket = self._bucket
        return bucket is not None and bucket.is_s3

    def _path(self, name: str) -> str:
        if not self.is_local and self._file_system is None:
            self._open()
        return f"{self._root}/{name}" if name else self._root
