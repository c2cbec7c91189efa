"""Stores each job's last record in a file of its own, so that it survives the lighthouse.

A record holds all that a restarted lighthouse needs to know of a job, and replaces earlier ones.

Each record is written to a new file, which atomically replaces the old one. So a crash leaves the
old or the new record, intact. journal_formats.py defines the bytes.

A file that the lighthouse finds may be damaged, too new or outdated:

- A damaged file is copied to NAME.damaged, and the lighthouse learns the job's state from the
  replica groups instead.
- A file from a newer release is left alone, and its job is refused.
- An outdated file, such as a copy from a backup, is not detected here: a file's times, mode and
  owner prove nothing. Only the groups' reports can show it
  (core/lighthouse/split_brain/strangers.py).
"""

import asyncio
import fcntl
import hashlib
import itertools
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol
from urllib.parse import quote

from everstep.core.messages import JournalRecord
from everstep.errors import ConfigError
from everstep.lighthouse.journal_formats import (
    RECORD_BYTES_MAX,
    TooNew,
    Unreadable,
    encode_file,
    encode_record,
    read_file,
)
from everstep.net import fork_guard
from everstep.net.file_sync import sync_folder

_FILE_NAME_BYTES_MAX = 200
# A long job id gives the name "job-ID+DIGEST.journal". The id is cut, so that this many characters
# remain for the digest and the fixed parts.
_DIGEST_ROOM = 40

log = logging.getLogger("everstep.lighthouse")


class AnyJournal(Protocol):
    """One job's journal, wherever it is kept. `Journal` explains each part."""

    why_lost: str
    remedy: str

    def load(self) -> JournalRecord | None: ...
    def write(self, record: JournalRecord) -> None: ...


class Journals(Protocol):
    """The storage of a lighthouse's journals: a StateDir, an EtcdState or a ClusterState."""

    @property
    def leads(self) -> bool:
        """This is False once another lighthouse may lead."""

    def journal(self, job_id: str) -> AnyJournal: ...


class StateDir:
    """The directory of a lighthouse's journals. While it is open, no other lighthouse can open it.

    It is used like an EtcdState (etcd.py), where lighthouses elect a leader. Here the one that has
    locked the directory leads, until it closes it.
    """

    leads = True

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock_fd = -1
        self._unguard: Callable[[], None] = lambda: None

    def open(self) -> None:
        """Make the directory if need be, and lock it. Raises ConfigError if either fails."""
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
            why = (
                "is in use by another lighthouse: stop that one, or give this one its own directory"
            )
            # Lustre has no locks without `-o flock`, and NFS has none without its lock daemon.
            if not isinstance(error, BlockingIOError):
                why = (
                    f"cannot be locked ({error.strerror}): "
                    "choose one on a file system that supports locks"
                )
            raise ConfigError(f"state directory {self._path} {why}") from error
        self._lock_fd = fd
        # A forked child would hold the lock after this process is gone.
        self._unguard = fork_guard.guard(lambda: [self._lock_fd] if self._lock_fd >= 0 else [])

    async def lead(self, address: str) -> None:  # noqa: ARG002
        """Lock the directory, and read every journal in it. Raises as `open` and `check` do."""
        self.open()
        self.check()

    async def deposed(self) -> str:
        """Wait forever, since nobody can take the lock away."""
        never: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        return await never

    def close(self) -> None:
        self._unguard()
        fd = self._lock_fd
        self._lock_fd = -1
        if fd >= 0:
            os.close(fd)

    def journal(self, job_id: str) -> Journal:
        return Journal(self._path / _file_name(job_id), job_id)

    def check(self) -> None:
        """Read every journal. Raises ConfigError if a file's name does not match the job in it.

        A journal that cannot be opened or is too new is only logged. Its job will be refused, but
        other jobs can start. A damaged journal is reported later, when its job starts.
        """
        for path in sorted(self._path.glob("job-*.journal")):
            try:
                record = Journal(path, job_id=None).load()
            except ConfigError as error:
                log.error("a job will be refused: %s", error)
                continue
            if record is not None and path.name != _file_name(record.job_id):
                raise _misplaced_error(path, record.job_id)


class Journal:
    """One job's file. Call `load` first, and use it from one thread at a time."""

    # The advice for the operator if a write fails.
    remedy = "make it writable"

    def __init__(self, path: Path, job_id: str | None) -> None:
        self.path = path
        # The job whose record the file must hold. With None, `load` accepts any job's record.
        self._job_id = job_id
        # If `load` returned no record although there is a file, this says why.
        self.why_lost = ""
        # If the file is damaged, the next `write` first copies it to this path.
        self._damaged_copy: Path | None = None

    def load(self) -> JournalRecord | None:
        """Return the last record, or None if there is no file or it is damaged.

        For a damaged file this also sets `why_lost`.

        Raises ConfigError if the file cannot be read, is from a newer release, or belongs to
        another job. Nothing on disk is changed.
        """
        try:
            record = read_file(self.path.read_bytes())
        except FileNotFoundError:
            return None
        except OSError as error:
            raise ConfigError(f"journal {self.path} cannot be read: {error.strerror}") from error
        except TooNew as error:
            raise ConfigError(
                f"journal {self.path} {error}: run the release that wrote it, or move the file "
                "away: the lighthouse then restores the job's state from its members"
            ) from error
        except Unreadable as error:
            self._damaged_copy = self._unused_damaged_path()
            self.why_lost = f"{error}; it is renamed to {self._damaged_copy}"
            return None
        if self._job_id is not None and record.job_id != self._job_id:
            raise _misplaced_error(self.path, record.job_id)
        return record

    def write(self, record: JournalRecord) -> None:
        """Write and fsync the record. After an OSError the file has the new or the old record."""
        payload = encode_record(record)
        if len(payload) > RECORD_BYTES_MAX:
            raise OSError(f"a record of {len(payload)} bytes exceeds {RECORD_BYTES_MAX}")
        new = self.path.with_name(self.path.name + ".new")
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(encode_file(payload, time.time()))
            file.flush()
            os.fsync(file.fileno())
        self._copy_if_damaged()
        new.replace(self.path)
        sync_folder(self.path.parent)

    def _copy_if_damaged(self) -> None:
        """Copy an unreadable file aside. The original stays until the new file takes its place.

        If it were moved instead, a crash could leave no file at all, and the job would seem new.
        """
        # Somebody may have moved the damaged file away since `load`.
        if self._damaged_copy is not None and self.path.exists():
            self._damaged_copy.write_bytes(self.path.read_bytes())
        self._damaged_copy = None
        self.why_lost = ""

    def _unused_damaged_path(self) -> Path:
        """Return the first unused path among NAME.damaged, NAME.damaged.2 and so on."""
        endings = itertools.chain([""], (f".{number}" for number in itertools.count(2)))
        places = (self.path.with_name(f"{self.path.name}.damaged{ending}") for ending in endings)
        return next(place for place in places if not place.exists())

    def __str__(self) -> str:
        return str(self.path)


def _file_name(job_id: str) -> str:
    """Return a name that is safe on every file system, and that no other job id shares.

    Some file systems ignore case, so "Run" and "run" would share a file. A name that has capitals,
    or is too long, is therefore lowercased and cut, and a digest of the job id keeps it unique.
    """
    name = quote(job_id, safe="")
    if len(name) > _FILE_NAME_BYTES_MAX or name != name.lower():
        digest = hashlib.blake2b(job_id.encode(), digest_size=12).hexdigest()
        name = f"{name[: _FILE_NAME_BYTES_MAX - _DIGEST_ROOM].lower()}+{digest}"
    return f"job-{name}.journal"


def _misplaced_error(path: Path, job_id: str) -> ConfigError:
    return ConfigError(
        f"journal {path} belongs to job {job_id!r}, whose file is {_file_name(job_id)}: "
        "give it that name again, or move it out of the state directory"
    )
