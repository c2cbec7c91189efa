"""The calls to S3 for which s3fs has no suitable method. They use its client, and its settings.

A `path` is a bucket's name, a slash, and a key.
"""

import contextlib
import threading
from collections.abc import Iterable, Iterator
from typing import Any

from everstep.storage.parallel import THREADS, in_parallel

# A large file is uploaded in pieces of at least this size. A process sends THREADS pieces at once,
# however many files it writes, so that bounds its memory.
PIECE_BYTES = 8 << 20
# S3 allows 10,000 pieces, so those of a file above 70 GiB are larger.
PIECES_MAX = 9_000
# A download uses one connection for each range of this size, and holds one block of it at a time.
RANGE_BYTES = 256 << 20
BLOCK_BYTES = 1 << 20

_sending = threading.Semaphore(THREADS)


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
    """Fill `target` with the object's bytes from `start` on."""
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

    def download_range(offset: int) -> None:
        piece = target[offset : offset + RANGE_BYTES]
        first = start + offset
        answer = _call(fs, "get_object", path, Range=f"bytes={first}-{first + len(piece) - 1}")
        sync(fs.loop, receive, answer["Body"], piece)

    in_parallel(download_range, range(0, len(target), RANGE_BYTES))


def upload(fs: Any, path: str, blocks: Iterable[bytes], expected_bytes: int) -> None:
    """Create an object. If that fails, or `blocks` raises, no object appears."""
    if expected_bytes <= PIECE_BYTES:
        _call(fs, "put_object", path, Body=b"".join(blocks))
        return
    upload_id = _call(fs, "create_multipart_upload", path)["UploadId"]
    pieces = enumerate(_joined(blocks, max(PIECE_BYTES, expected_bytes // PIECES_MAX)), 1)
    lock = threading.Lock()
    parts = []
    has_more = True

    def send_next(_: object) -> None:
        nonlocal has_more
        # A piece is read only when it can be sent.
        with _sending:
            with lock:
                number, data = next(pieces, (0, b""))
            if not number:
                has_more = False
                return
            answer = _call(
                fs, "upload_part", path, UploadId=upload_id, PartNumber=number, Body=data
            )
            parts.append({"PartNumber": number, "ETag": answer["ETag"]})

    try:
        in_parallel(send_next, iter(lambda: has_more, False))
        parts.sort(key=lambda part: part["PartNumber"])
        contents = {"Parts": parts}
        _call(fs, "complete_multipart_upload", path, UploadId=upload_id, MultipartUpload=contents)
    except BaseException:
        # If this fails too, the upload is aborted when old checkpoints are deleted.
        with contextlib.suppress(Exception):
            abort_upload(fs, path, upload_id)
        raise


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


def _joined(blocks: Iterable[bytes], size_min: int) -> Iterator[bytes]:
    """Join blocks into pieces. All but the last have at least this size."""
    pending: list[bytes] = []
    for block in blocks:
        pending.append(block)
        if sum(map(len, pending)) >= size_min:
            piece, pending = b"".join(pending), []
            yield piece
    if pending:
        yield b"".join(pending)
