"""Reads and writes the files in a job's checkpoint folder, on a disk or any fsspec file system.

A call that fails is retried, and raises StorageFailed after the last try. A file counts as missing
only if a listing of its folder lacks it. fsspec's `exists` and `isdir` are never used, since they
return False on any error.

Names are relative to the folder, with `/` between their parts.
"""

import contextlib
import errno
import os
import posixpath
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TypeVar

import fsspec  # type: ignore[import-untyped]
from fsspec.implementations.local import LocalFileSystem  # type: ignore[import-untyped]

from everstep.errors import ConfigError

# The maximum number of tries of one call.
TRIES_MAX = 8
# The default for the sum of the pauses between those tries. The pause doubles after each try.
RETRY_S = 4.0
# The maximum number of entries in a folder on S3. Listing takes one request per 1,000 entries, and
# the folder is listed for each checkpoint.
S3_ENTRIES_MAX = 10_000
# The suffix of a file's name until the file is complete.
TEMPORARY_SUFFIX = ".tmp"

# These storages have no real folders, and an object appears atomically when its upload ends.
_OBJECT_STORES = frozenset({"s3", "s3a", "gs", "gcs", "abfs", "az"})
# This file keeps the folder from being empty, on a storage that reports an empty folder as missing.
_PLACEHOLDER = ".everstep"
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)

_Result = TypeVar("_Result")


class StorageFailed(ConfigError):
    """A call to the storage has failed on every try. A restart of the group may still succeed."""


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


def _free_nothing() -> bool:
    return False


class Storage:
    """One folder of checkpoints. Call `open` first. After that any thread may use it."""

    def __init__(self, url: str | Path, retry_s: float) -> None:
        """`retry_s` is the sum of the pauses between the tries of one call."""
        self.retry_s = retry_s
        self.url = str(url).rstrip("/") or str(url)
        self._fs: Any = None
        self._root = ""
        self._protocols: frozenset[str] = frozenset()

    def open(self) -> None:
        """Find the file system that the URL names. Raises ConfigError if fsspec cannot."""
        try:
            self._fs, root = fsspec.core.url_to_fs(self.url)
        except (OSError, ValueError, ImportError) as error:
            raise ConfigError(f"checkpoints cannot be written to {self.url}: {error}") from error
        self._root = root.rstrip("/")
        protocol = self._fs.protocol
        self._protocols = frozenset([protocol] if isinstance(protocol, str) else protocol)
        if "://" not in self.url:
            # Keep the absolute path, since the script may change its working directory later.
            self.url = root

    def url_of(self, name: str) -> str:
        return posixpath.join(self.url, name) if name else self.url

    # ---- reading

    def list(self, folder: str = "") -> dict[str, int]:
        """Return the names in a folder with their sizes, or {} if the folder does not exist."""
        return self._retry("listed", folder, lambda: self._list(folder))

    def list_without_making(self) -> dict[str, int]:
        """Return `list()`, but raise StorageFailed in place of making a folder that is missing."""
        listing = self._list_on_s3 if "s3" in self._protocols else self._ls
        return self._retry("listed", "", lambda: listing(""))

    def read(self, name: str, start: int | None = None, end: int | None = None) -> bytes | None:
        """Return a file's bytes, or a range of them. None means that the file is not there."""

        def read() -> bytes | None:
            try:
                return bytes(self._fs.cat_file(self._path(name), start=start, end=end))
            except FileNotFoundError:
                # If the folder's listing has the file, the error is wrong, and the read is retried.
                if self._is_listed(name):
                    raise
                return None

        return self._retry("read", name, read)

    def _list(self, folder: str) -> dict[str, int]:
        if "s3" in self._protocols:
            return self._list_on_s3(folder)
        is_root = not folder
        try:
            return self._ls(folder)
        except NotADirectoryError:
            # The error stands if the root is a file. It is also raised if it proves wrong, since
            # the folder's content is then unknown.
            if is_root or self._fs.info(self._path(folder))["type"] == "directory":
                raise
            # A plain file has the subfolder's name, so the subfolder counts as missing.
            return {}
        except FileNotFoundError:
            if is_root:
                return self._list_missing_root()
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
        path = self._path(folder)
        self._fs.invalidate_cache()
        entries = self._fs.ls(path, detail=True)
        sizes = {entry["name"].rstrip("/"): entry.get("size") or 0 for entry in entries}
        # If `path` is a file, `ls` returns that file itself. Ignore it.
        return {posixpath.basename(name): size for name, size in sizes.items() if name != path}

    def _list_on_s3(self, folder: str) -> dict[str, int]:
        """List page by page, up to S3_ENTRIES_MAX. s3fs's own listing cannot be cut short."""
        bucket, _, key = self._path(folder).partition("/")
        prefix = f"{key}/" if key else ""
        request = {"Bucket": bucket, "Prefix": prefix, "Delimiter": "/"}
        sizes: dict[str, int] = {}
        while True:
            page = self._fs.call_s3("list_objects_v2", **request, **self._fs.req_kw)
            sizes |= {item["Prefix"]: 0 for item in page.get("CommonPrefixes", ())}
            sizes |= {item["Key"]: item["Size"] for item in page.get("Contents", ())}
            if len(sizes) > S3_ENTRIES_MAX:
                raise ConfigError(
                    f"{self.url_of(folder)} has more than {S3_ENTRIES_MAX:,} entries, which is the "
                    "limit for a directory of checkpoints on S3. Give the Checkpointer a "
                    f"directory of its own, such as {self.url_of('checkpoints')}, and a smaller "
                    "`keep`"
                )
            if not page.get("IsTruncated"):
                break
            request["ContinuationToken"] = page["NextContinuationToken"]
        # S3 may list an object that stands for the folder itself. Ignore it.
        sizes.pop(prefix, None)
        return {name.removeprefix(prefix).rstrip("/"): size for name, size in sizes.items()}

    def _is_listed(self, name: str) -> bool:
        folder, basename = posixpath.split(name)
        return basename in self._list(folder)

    # ---- writing

    def write(
        self,
        name: str,
        fill: Callable[[BinaryIO], _Result],
        make_room: Callable[[], bool] = _free_nothing,
    ) -> _Result:
        """Write a file by calling `fill(file)`, once for each try, and return `fill`'s result.

        `make_room` is called when the disk is full, and returns whether it has deleted anything.
        """
        return self._retry("written", name, lambda: self._write(name, fill), make_room)

    def put(self, name: str, data: bytes, make_room: Callable[[], bool] = _free_nothing) -> None:
        """Write a file atomically: a reader sees all of it or nothing."""

        def put() -> None:
            if self._is_object_store:
                self._fs.pipe_file(self._path(name), data)
            else:
                self._write(name + TEMPORARY_SUFFIX, lambda file: file.write(data))
                self._rename(name + TEMPORARY_SUFFIX, name)

        self._retry("written", name, put, make_room)

    def move(self, name: str, new_name: str) -> None:
        def move() -> None:
            try:
                self._make_folder_of(new_name)
                self._rename(name, new_name)
            except FileNotFoundError:
                # An earlier try may have moved the file, although it reported an error.
                if not self._is_listed(new_name):
                    raise

        self._retry("moved", name, move)

    def rename_folder(self, folder: str, new_folder: str) -> bool:
        """Rename a folder atomically. Return False if this storage cannot do that."""
        if type(self._fs) is not LocalFileSystem:
            return False
        self.move(folder, new_folder)
        return True

    def copy(self, name: str, new_name: str) -> None:
        """Copy a file. An object store does that by itself, without a download."""

        def copy() -> None:
            self._make_folder_of(new_name)
            self._fs.cp_file(self._path(name), self._path(new_name))

        self._retry("copied", name, copy)

    def sync(self, file: BinaryIO) -> None:
        """Make what was written to this file so far survive a loss of power."""
        if isinstance(self._fs, LocalFileSystem):
            file.flush()
            _fsync(file.fileno())

    def _write(self, name: str, fill: Callable[[BinaryIO], _Result]) -> _Result:
        self._make_folder_of(name)
        file: Any = None
        try:
            with self._fs.open(self._path(name), "wb") as file:
                result = fill(file)
                self.sync(file)
        except Exception:
            # Delete the partial file, which would otherwise use up space on a full disk.
            with contextlib.suppress(Exception):
                self._fs.rm_file(self._path(name))
            # s3fs leaves its Upload open if a part has failed.
            if file is not None and "s3" in self._protocols:
                with contextlib.suppress(Exception):
                    file.discard()
            raise
        return result

    def _make_folder_of(self, name: str) -> None:
        # An object store needs no folders. There `makedirs` would even create a mistyped bucket.
        if not self._is_object_store:
            self._fs.makedirs(posixpath.dirname(self._path(name)), exist_ok=True)

    def _rename(self, name: str, new_name: str) -> None:
        old = self._path(name)
        new = self._path(new_name)
        if type(self._fs) is not LocalFileSystem:
            self._fs.mv(old, new)
            return
        # fsspec's `mv` is not used: if the rename fails it copies the file, which is not atomic.
        os.replace(old, new)
        # The new name survives a loss of power only after an fsync of its folder.
        folder = os.open(posixpath.dirname(new), os.O_RDONLY)
        try:
            _fsync(folder)
        finally:
            os.close(folder)

    # ---- deleting

    def delete(self, name: str) -> None:
        """Delete a file. A missing one is no error, if the folder's listing lacks it too."""

        def delete() -> None:
            try:
                self._fs.rm_file(self._path(name))
            except FileNotFoundError:
                if self._is_listed(name):
                    raise

        self._retry("deleted", name, delete)

    def delete_if_empty(self, folder: str) -> None:
        """Delete the folder if it exists and is empty. An object store has no folders to delete."""

        def delete() -> None:
            if not self._list(folder) and self._is_listed(folder):
                self._fs.rmdir(self._path(folder))

        if not self._is_object_store:
            self._retry("deleted", folder, delete)

    def uploads(self, prefix: str) -> Sequence[Upload]:
        """Return the open uploads whose names begin with `prefix`. Only S3 has any."""
        if "s3" not in self._protocols:
            return []
        return self._retry("searched for uploads", "", lambda: self._uploads_on_s3(prefix))

    def _uploads_on_s3(self, prefix: str) -> Sequence[Upload]:
        """List page by page. Beyond S3_ENTRIES_MAX, the rest is left for a later call."""
        bucket, _, key = self._path(prefix).partition("/")
        request = {"Bucket": bucket, "Prefix": key}
        uploads = []
        while True:
            page = self._fs.call_s3("list_multipart_uploads", **request, **self._fs.req_kw)
            uploads += [
                Upload(prefix + item["Key"].removeprefix(key), item["UploadId"])
                for item in page.get("Uploads", ())
            ]
            if not page.get("IsTruncated") or len(uploads) >= S3_ENTRIES_MAX:
                return uploads
            request["KeyMarker"] = page["NextKeyMarker"]
            request["UploadIdMarker"] = page["NextUploadIdMarker"]

    def abort(self, upload: Upload) -> None:
        """Delete the upload's parts. It is not an error if the upload has ended meanwhile."""
        bucket, _, key = self._path(upload.name).partition("/")
        request = {"Bucket": bucket, "Key": key, "UploadId": upload.id}

        def abort() -> None:
            with contextlib.suppress(FileNotFoundError):
                self._fs.call_s3("abort_multipart_upload", **request, **self._fs.req_kw)

        self._retry("aborted", upload.name, abort)

    # ---- every call

    def _retry(
        self,
        verb: str,
        name: str,
        call: Callable[[], _Result],
        make_room: Callable[[], bool] = _free_nothing,
    ) -> _Result:
        # With `retry_s` = 4 the pauses are 1/32, 1/16, ..., 1 and 2 seconds, almost 4 in all.
        pauses_s = [self.retry_s / 2**number for number in range(TRIES_MAX - 1, 0, -1)]
        was_full = False
        while True:
            try:
                return call()
            except (SaveAbandoned, ConfigError):
                raise
            except Exception as error:
                # Catch everything, since each fsspec backend has its own exception classes.
                failure = error
            # `make_room` deletes a checkpoint, so it is called only after two "disk full" errors in
            # a row. If it has deleted one, the call is repeated at once, and uses up no try.
            if was_full and is_full(failure) and make_room():
                continue
            was_full = is_full(failure)
            if not pauses_s:
                raise StorageFailed(
                    f"{self.url_of(name)} cannot be {verb}: {type(failure).__name__}: {failure}"
                ) from failure
            time.sleep(pauses_s.pop(0))

    @property
    def _is_object_store(self) -> bool:
        return not self._protocols.isdisjoint(_OBJECT_STORES)

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}" if name else self._root


def _fsync(descriptor: int) -> None:
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some mounted file systems do not support fsync, especially on folders.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
            raise
