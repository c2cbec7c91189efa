"""The calls to S3 for which s3fs has no suitable method. They use its client, and its settings.

A `path` is a bucket's name, a slash, and a key.
"""

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

from everstep.net.threads import start_daemon
from everstep.storage.parallel import THREADS

# A download holds this much of its range at a time.
BLOCK_BYTES = 1 << 20
# An upload begins by sending this much at once. It sends one more piece at once for each that
# arrives within QUICK_S, up to THREADS. A writer shows progress only between pieces, so on a slow
# link it would otherwise seem to hang.
FIRST_SENDING_BYTES = 128 << 20
QUICK_S = 30.0

# A process sends THREADS pieces at once, however many files it writes.
_connections = threading.Semaphore(THREADS)


def listing_pages(fs: Any, path: str) -> Iterator[dict[str, int]]:
    """Yield the names in a folder with their sizes, in pages of up to 1,000."""
    bucket, _, key = path.partition("/")
    prefix = f"{key}/" if key else ""
    request = {"Bucket": bucket, "Prefix": prefix, "Delimiter": "/"}
    while True:
        page = fs.call_s3("list_objects_v2", **request, **fs.req_kw)
        sizes = {item["Prefix"]: 0 for item in page.get("CommonPrefixes", ())}
        sizes |= {item["Key"]: item["Size"] for item in page.get("Contents", ())}
        # S3 may list an object that stands for the folder itself. Ignore it.
        sizes.pop(prefix, None)
        yield {name.removeprefix(prefix).rstrip("/"): size for name, size in sizes.items()}
        if not page.get("IsTruncated"):
            return
        request["ContinuationToken"] = page["NextContinuationToken"]


def size(fs: Any, path: str) -> int:
    return int(_call(fs, "head_object", path)["ContentLength"])


def download(fs: Any, path: str, start: int, target: memoryview) -> None:
    """Fill `target` with the object's bytes from `start` on, with one request."""
    from fsspec.asyn import sync  # type: ignore[import-untyped]

    async def receive(body: Any, remaining: memoryview) -> None:
        try:
            while remaining:
                if not (block := await body.read(BLOCK_BYTES)):
                    raise OSError("the download has ended early")
                remaining[: len(block)] = block
                remaining = remaining[len(block) :]
            # Reading up to the end frees the connection for the next request.
            await body.read()
        finally:
            body.close()

    answer = _call(fs, "get_object", path, Range=f"bytes={start}-{start + len(target) - 1}")
    sync(fs.loop, receive, answer["Body"], target)


def put(fs: Any, path: str, data: bytes) -> None:
    _call(fs, "put_object", path, Body=data)


def begin_upload(fs: Any, path: str, piece_bytes: int) -> MultipartUpload:
    upload_id = _call(fs, "create_multipart_upload", path)["UploadId"]
    return MultipartUpload(fs, path, upload_id, piece_bytes)


class MultipartUpload:
    """Sends several pieces at once, each on a thread. One thread calls the public methods."""

    def __init__(self, fs: Any, path: str, upload_id: str, piece_bytes: int) -> None:
        self._fs = fs
        self._path = path
        self._id = upload_id
        self._count = 0
        self._first_sending_max = min(max(FIRST_SENDING_BYTES // piece_bytes, 1), THREADS)
        # The condition guards the remaining fields.
        self._changed = threading.Condition()
        self._sending = 0
        self._sending_max = self._first_sending_max
        self._tags: dict[int, str] = {}
        self._errors: list[Exception] = []

    def send(self, piece: bytes) -> None:
        """Wait until the piece can be sent, and begin that. Raise the error of an earlier piece."""
        self._count += 1
        with self._changed:
            self._changed.wait_for(lambda: self._sending < self._sending_max)
            if self._errors:
                raise self._errors[0]
            start_daemon("everstep-storage-call", self._send, self._count, piece)
            self._sending += 1

    def complete(self) -> None:
        self._wait_for_pieces()
        if self._errors:
            raise self._errors[0]
        parts = [{"PartNumber": number, "ETag": tag} for number, tag in sorted(self._tags.items())]
        self._call("complete_multipart_upload", MultipartUpload={"Parts": parts})

    def abort(self) -> None:
        # S3 may keep a piece that arrives after the abort.
        self._wait_for_pieces()
        abort_upload(self._fs, self._path, self._id)

    def _send(self, number: int, piece: bytes) -> None:
        began_at = time.monotonic()
        try:
            with _connections:
                tag = self._call("upload_part", PartNumber=number, Body=piece)["ETag"]
            with self._changed:
                self._tags[number] = tag
                if time.monotonic() < began_at + QUICK_S:
                    self._sending_max = min(self._sending_max + 1, THREADS)
                else:
                    self._sending_max = max(self._sending_max - 1, self._first_sending_max)
        except Exception as error:
            # The writing thread raises it.
            with self._changed:
                self._errors.append(error)
        finally:
            with self._changed:
                self._sending -= 1
                self._changed.notify()

    def _wait_for_pieces(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._sending)

    def _call(self, method: str, **arguments: object) -> Any:
        return _call(self._fs, method, self._path, UploadId=self._id, **arguments)


def open_uploads(fs: Any, path: str) -> Iterator[tuple[str, str]]:
    """Yield each unfinished upload whose path begins with `path`: the rest of that, and its id."""
    bucket, _, key = path.partition("/")
    request = {"Bucket": bucket, "Prefix": key}
    while True:
        page = fs.call_s3("list_multipart_uploads", **request, **fs.req_kw)
        for item in page.get("Uploads", ()):
            yield item["Key"].removeprefix(key), item["UploadId"]
        if not page.get("IsTruncated"):
            return
        request["KeyMarker"] = page["NextKeyMarker"]
        request["UploadIdMarker"] = page["NextUploadIdMarker"]


def abort_upload(fs: Any, path: str, upload_id: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        _call(fs, "abort_multipart_upload", path, UploadId=upload_id)


def _call(fs: Any, method: str, path: str, **arguments: object) -> Any:
    bucket, _, key = path.partition("/")
    return fs.call_s3(method, Bucket=bucket, Key=key, **arguments, **fs.req_kw)
