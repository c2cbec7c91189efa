"""Writes and verifies the files in the directory of an `es.MemoryCheckpointer`.

Agents write them, and resuming workers read them. A *part* holds a piece of the training state, and
a *record* is a small JSON value.

Each file begins with a line of JSON that has the format's version, and the size and checksum of
the data that follows.
"""

import errno
import mmap
import os
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, TypeVar

import msgspec
import xxhash

from everstep.core.memory.parts import Contents
from everstep.errors import ConfigError

FORMAT = 1
# A part's first line is padded to this length, so that its data begins at a page boundary.
HEADER_BYTES = 4096
# A write can be canceled after each block.
BLOCK_BYTES = 32 << 20

T = TypeVar("T")


class DamagedFile(Exception):
    """A file is missing, truncated or changed. The message names it."""


class _Version(msgspec.Struct):
    everstep_memory_format: int


class _Header(_Version):
    # This names the checkpoint and the part, so a file in the wrong place is noticed.
    name: str
    size: int
    xxh3_64: str


def temporary_name(path: Path) -> Path:
    return path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")


def write_part(
    path: Path, name: str, source: int, contents: Contents, after_block: Callable[[], None]
) -> None:
    """Copy from the descriptor of a file in memory, and make the copy durable.

    `after_block` may raise to cancel the write.
    """
    with open(path, "wb") as file:
        file.write(_header(name, contents).ljust(HEADER_BYTES - 1) + b"\n")
        for offset in range(0, contents.size, BLOCK_BYTES):
            file.flush()
            length = min(BLOCK_BYTES, contents.size - offset)
            _copy_block(source, offset, length, file.fileno())
            # This starts the writeback, and frees the page cache of the blocks that are written.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            after_block()
        file.flush()
        os.fsync(file.fileno())
    after_block()


def _copy_block(source: int, offset: int, length: int, target: int) -> None:
    # Only the kernel reads the mapping. If a worker has freed the file, that gives an error, where
    # this process would get SIGBUS.
    flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
    try:
        mapping = mmap.mmap(source, length, flags, mmap.PROT_READ, offset=offset)
    except ValueError:
        raise OSError("the checkpoint was dropped from memory") from None
    remaining = memoryview(mapping)
    while remaining:
        remaining = remaining[os.write(target, remaining) :]


def read_part(path: Path, name: str, allocate: Callable[[int], memoryview]) -> Contents:
    """Read the data into the memory that `allocate` returns for its size, or raise DamagedFile."""
    with _open(path) as file:
        header = _read_header(file, path, name)
        data = allocate(header.size)
        file.readinto(data)  # type: ignore[attr-defined]
    return _verify(data, header, path)


def map_part(path: Path, name: str) -> memoryview:
    """Return the data without loading it into this process's memory, or raise DamagedFile."""
    with _open(path) as file:
        header = _read_header(file, path, name)
        data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))[file.tell() :]
    _verify(data, header, path)
    return data


def write_record(path: Path, record: object) -> None:
    """Replace a small file atomically. Its second line is the record."""
    data = msgspec.json.encode(record) + b"\n"
    header = _header(path.name, Contents(len(data), xxhash.xxh3_64_intdigest(data)))
    temporary = temporary_name(path)
    try:
        with open(temporary, "wb") as file:
            file.write(header + b"\n" + data)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    sync_folder(path.parent)


def read_record(path: Path, record_type: type[T]) -> T:
    with _open(path) as file:
        header = _read_header(file, path, path.name)
        data = file.read()
    _verify(memoryview(data), header, path)
    return msgspec.json.decode(data, type=record_type)


def sync_folder(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some network file systems change a folder synchronously, and refuse this call.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def _header(name: str, contents: Contents) -> bytes:
    return msgspec.json.encode(_Header(FORMAT, name, contents.size, f"{contents.checksum:016x}"))


def _open(path: Path) -> BinaryIO:
    try:
        return open(path, "rb")
    except FileNotFoundError:
        # If the folder is missing too, the storage may only be unmounted.
        if not path.parent.is_dir():
            raise
        raise DamagedFile(f"{path} is missing") from None


def _read_header(file: BinaryIO, path: Path, name: str) -> _Header:
    """Read the first line, and raise DamagedFile unless it fits `name` and the file's size."""
    line = file.readline(HEADER_BYTES)
    try:
        # The version is read alone first, since a later format may have other fields.
        version = msgspec.json.decode(line, type=_Version).everstep_memory_format
        if version > FORMAT:
            raise ConfigError(f"{path} has format {version} of a later release: upgrade Everstep")
        header = msgspec.json.decode(line, type=_Header)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise DamagedFile(f"{path} has no valid header") from None
    if header.name != name:
        raise DamagedFile(f"{path} is a copy of {header.name}")
    if (size := os.fstat(file.fileno()).st_size - len(line)) != header.size:
        raise DamagedFile(f"{path} has {size:,} bytes of data instead of {header.size:,}")
    return header


def _verify(data: memoryview, header: _Header, path: Path) -> Contents:
    digest = xxhash.xxh3_64()
    digest.update(data)
    if digest.hexdigest() != header.xxh3_64:
        raise DamagedFile(f"{path} has a wrong checksum")
    return Contents(header.size, digest.intdigest())
