"""What a lighthouse remembers of its jobs over its own death: one file a job, with the job's last record.

A file is a line that names the format, a checksum (8 bytes), when it was written (8), and a JournalRecord in
MessagePack. Each record gets a new file, which takes the old one's place once it is on disk. So a crash leaves one of
them, and it is whole.

A file that is damaged is not read, and kept beside the new one. A copy that was put back is whole, but the file has
changed after its record was written. In both cases newer records may be lost, and the lighthouse asks the members
instead (`Strangers` in core/lighthouse/admission.py).
"""

import asyncio
import contextlib
import fcntl
import hashlib
import os
import struct
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

import msgspec
import xxhash

from everstep import fork_guard
from everstep.core.messages import JournalRecord
from everstep.errors import ConfigError

RECORD_BYTES_MAX = 64 << 20
# a file that changed so long after its record was written is a copy; a slow disk takes seconds
CHANGED_AFTER_S = 10.0
FORMAT = b"everstep journal 3\n"
_HEADER = struct.Struct("<Qd")
_FILE_NAME_BYTES_MAX = 200

encode_record: Callable[[JournalRecord], bytes] = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(JournalRecord)


class StateDir:
    """The directory of a lighthouse's journals. While it is open, no other lighthouse can open it.

    EtcdState (etcd.py) has the same methods, and its journals those of Journal.
    """

    leads = True

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock_fd = -1
        self._unguard: Callable[[], None] = lambda: None

    def open(self) -> None:
        """Make the directory if need be, and lock it; raises ConfigError."""
        try:
            self._path.mkdir(parents=True, exist_ok=True, mode=0o700)
            fd = os.open(self._path / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise ConfigError(
                f"state directory {self._path} cannot be used: {error.strerror}"
            ) from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(fd)
            why = "is in use by another lighthouse: stop that one, or give this one a directory of its own"
            # Lustre without `-o flock`, NFS without its lock daemon
            if not isinstance(error, BlockingIOError):
                why = f"cannot be locked ({error.strerror}): give one on a file system that knows locks"
            raise ConfigError(f"state directory {self._path} {why}") from error
        self._lock_fd = fd
        # A forked child would hold the lock after this process is gone.
        self._unguard = fork_guard.guard(lambda: [self._lock_fd] if self._lock_fd >= 0 else [])

    async def lead(self, address: str) -> None:  # noqa: ARG002
        """Lock it, and read every journal there is. Raises ConfigError."""
        self.open()
        self.check()

    async def deposed(self) -> str:
        """Never: nobody can take the lock away."""
        never: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        return await never

    def close(self) -> None:
        self._unguard()
        fd, self._lock_fd = self._lock_fd, -1
        if fd >= 0:
            os.close(fd)

    def journal(self, job_id: str) -> "Journal":
        return Journal(self._path / _file_name(job_id), job_id)

    def check(self) -> None:
        """Read every journal there is; raises ConfigError for the first that its job could not use."""
        for path in sorted(self._path.glob("job-*.journal")):
            record = Journal(path, None).load()
            if record is not None and path.name != _file_name(record.job_id):
                raise _misplaced(path, record.job_id)


class Journal:
    """One job's file. `load` comes first; `write` returns when the record is on disk. One thread at a time."""

    remedy = "make it writable"

    def __init__(self, path: Path, job_id: str | None) -> None:
        self.path = path
        self._job_id = job_id  # None: any
        self.doubt = ""  # why newer records than the one that `load` returned may be lost

    def load(self) -> JournalRecord | None:
        """The last record, None for a new job; raises ConfigError, having changed nothing."""
        try:
            content, changed_at = self.path.read_bytes(), self.path.stat().st_ctime
        except FileNotFoundError:
            return None
        except OSError as error:
            raise ConfigError(f"journal {self.path} cannot be read: {error.strerror}") from error
        if (
            not content.startswith(FORMAT)
            and not FORMAT.startswith(content)
            and content.strip(b"\0")
        ):
            raise ConfigError(
                f"{self.path} is no journal of this release of everstep (its first bytes: {content[:24]!r}): run the "
                "release that wrote it, or move the file away: the lighthouse then learns of the job from its members"
            )
        begin = len(FORMAT) + _HEADER.size
        payload = content[begin:]
        checksum, written_at = (
            _HEADER.unpack_from(content, len(FORMAT)) if len(content) >= begin else (0, 0.0)
        )
        if len(content) < begin or _sum(written_at, payload) != checksum:
            self.doubt = "it is damaged"
            return None
        if changed_at > written_at + CHANGED_AFTER_S:
            self.doubt = "the file was changed after its record was written: is it a copy?"
        try:
            record = decode_record(payload)
        except ValueError as error:
            raise ConfigError(
                f"journal {self.path} holds a record that this release cannot read: {error}"
            ) from error
        if self._job_id is not None and record.job_id != self._job_id:
            raise _misplaced(self.path, record.job_id)
        return record

    def write(self, record: JournalRecord) -> None:
        """Make it durable. After an OSError either this record or the one before is on disk."""
        payload = encode_record(record)
        if len(payload) > RECORD_BYTES_MAX:
            raise OSError(f"a record of {len(payload)} bytes exceeds {RECORD_BYTES_MAX}")
        new = self.path.with_name(self.path.name + ".new")
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(framed(payload, time.time()))
            file.flush()
            os.fsync(file.fileno())
        if self.doubt:
            with contextlib.suppress(FileNotFoundError):  # somebody has moved it
                self.path.replace(self.path.with_name(self.path.name + ".damaged"))
            self.doubt = ""
        new.replace(self.path)
        directory = os.open(self.path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)

    def __str__(self) -> str:
        return str(self.path)


def decode_record(payload: bytes) -> JournalRecord:
    """Raises ValueError for what this release cannot read."""
    try:
        return _decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(str(error)) from error


def _file_name(job_id: str) -> str:
    """Safe on every file system, and readable where the id is; other ids never share a name."""
    name = quote(job_id, safe="")
    if len(name) > _FILE_NAME_BYTES_MAX or name != name.lower():
        digest = hashlib.blake2b(job_id.encode(), digest_size=12).hexdigest()
        name = f"{name[: _FILE_NAME_BYTES_MAX - 40].lower()}+{digest}"
    return f"job-{name}.journal"


def _misplaced(path: Path, job_id: str) -> ConfigError:
    return ConfigError(
        f"journal {path} belongs to job {job_id!r}, whose file is {_file_name(job_id)}: give it that name again, or "
        "move it out of the state directory"
    )


def framed(payload: bytes, written_at: float) -> bytes:
    """A journal's content."""
    return FORMAT + _HEADER.pack(_sum(written_at, payload), written_at) + payload


def _sum(written_at: float, payload: bytes) -> int:
    return xxhash.xxh3_64_intdigest(struct.pack("<d", written_at) + payload)
