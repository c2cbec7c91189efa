"""Saves the files that the script's setup overwrites and its loop then writes, such as `best.pt`.

A resume runs the setup again, which overwrites them before anybody knows that it is a resume. So a
checkpoint has a *copy* of each. A small copy is part of the checkpoint. A large one is in the
checkpointer's directory, as *pieces* that many checkpoints share.
"""

import collections
import contextlib
import filecmp
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec
import xxhash

from everstep.core.memory.messages import GetWriterState, LogOnce, WriterState
from everstep.memory.errors import using_directory
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.text_files import TextFiles
from everstep.monitor.file_writes import WRITES, Write
from everstep.monitor.saves import not_a_hang
from everstep.storage.directory import Directory
from everstep.storage.file_system import StorageFailed
from everstep.storage.names import FILE_PIECES

# Each save copies what is in memory. These limit that for one rank, with and without a directory.
IN_MEMORY_BYTES_MAX = 16 << 20
WITHOUT_DIRECTORY_BYTES_MAX = 256 << 20
PIECE_BYTES = 64 << 20
# A file has only grown if it still has so many of its former last bytes.
END_BYTES = 4096
# The training waits for a failing storage for this long, and the next save tries again.
RETRY_S = 5.0

_RESTORED = "the setup has overwritten {}, so the resume puts back what the loop had written"
_AT_RISK = (
    "the script writes {} before its loop and within it, so a resume would overwrite it. {}. Before "
    "the loop, write the file only if it does not exist"
)
_TOO_LARGE = "It is too large for a checkpoint without `directory=`"
_LOST = "{} is empty, since the setup has overwritten it, and its stored copy is missing or damaged"


class Copy(msgspec.Struct, frozen=True, kw_only=True):
    """A file's contents, which are its pieces followed by `rest`. This is a stored format."""

    path: bytes
    # The setup has overwritten no other file with this name, so the folder may differ next time.
    is_name_unique: bool
    # The first checkpoint with these pieces has this step.
    since: int
    # Each name ends with the piece's checksum.
    pieces: tuple[str, ...] = ()
    rest: bytes = b""


class Retired(msgspec.Struct, frozen=True):
    """Pieces that only the checkpoints of `range(since, until)` need. This is a stored format."""

    pieces: tuple[str, ...]
    since: int
    until: int


class FilesRecord(msgspec.Struct, frozen=True):
    """This is a stored format."""

    rank: int
    copies: list[Copy]
    retired: list[Retired]


class _Seen(msgspec.Struct, frozen=True):
    """How a file was when its copy was made."""

    size: int
    modified_ns: int
    end: bytes

    @classmethod
    def of(cls, file: BinaryIO, size: int | None = None) -> _Seen:
        """Describe the file, as if it ended at `size`."""
        status = os.fstat(file.fileno())
        size = status.st_size if size is None else size
        count = min(size, END_BYTES)
        return cls(size, status.st_mtime_ns, os.pread(file.fileno(), count, size - count))


class SetupFiles:
    """One rank's copies. Call the methods on the training thread, between two steps."""

    def __init__(self, agent: AgentClient, directory: str, rank: int) -> None:
        self._agent = agent
        self._directory = directory
        self._rank = rank
        self._open_files = TextFiles()
        self._offsets: dict[str, int] = {}
        self._copies: dict[str, Copy] = {}
        self._seen: dict[str, _Seen] = {}
        self._retired: list[Retired] = []
        # The latest checkpoint with the present copies has this step.
        self._step = 0

    @contextlib.contextmanager
    def following_loop(self) -> Iterator[None]:
        """Count the writes within this block as those of the loop."""
        self._offsets = {}
        self._flush()
        WRITES.is_in_loop = True
        try:
            yield
        finally:
            WRITES.is_in_loop = False
            self._open_files = TextFiles()
            self._copies = {}

    def _flush(self) -> None:
        """Flush the open files, and note those that the loop has written through."""
        self._open_files.update(WRITES.overwritten)
        offsets = self._open_files.flush()
        for path, offset in self._offsets.items():
            # A file that was closed may have been written first.
            if offsets.get(path) != offset:
                WRITES.written[path] = max(Write.APPENDED, WRITES.written.get(path, Write.NOTHING))
        self._offsets = offsets

    # ---- saving

    def record(self, step: int, committed_step: int) -> FilesRecord | None:
        """Return the record for a save. No checkpoint before `committed_step` is in memory."""
        self._flush()
        retired = len(self._retired)
        for path in sorted(WRITES.written.keys() - self._open_files.busy):
            try:
                self._update(path, step)
            except FileNotFoundError, IsADirectoryError:
                self._forget(path)
            except (OSError, StorageFailed) as error:
                WRITES.written[path] = Write.REPLACED
                self._agent.warn(_AT_RISK.format(path, f"It cannot be copied: {error}"))
        self._step = step
        if len(self._retired) > retired:
            # The next large copy tries again.
            with contextlib.suppress(StorageFailed), not_a_hang():
                self._delete_unused(committed_step)
        if not (self._copies or self._retired):
            return None
        return FilesRecord(self._rank, list(self._copies.values()), list(self._retired))

    def _update(self, path: str, step: int) -> None:
        """Bring the file's copy up to date."""
        if not _is_own_file(path):
            raise FileNotFoundError(path)
        write = WRITES.written.get(path)
        WRITES.written[path] = Write.NOTHING
        with open(path, "rb") as file:
            before, now = self._seen.get(path), _Seen.of(file)
            if before == now and not write:
                return
            has_grown = (
                before is not None
                and write is not Write.REPLACED
                and now.size > before.size > END_BYTES
                and _Seen.of(file, before.size).end == before.end
            )
            if has_grown and before is not None:
                copy = self._copies[path]
                file.seek(before.size)
            else:
                is_unique = _paths_by_name()[os.path.basename(path)] == [path]
                copy = Copy(path=os.fsencode(path), is_name_unique=is_unique, since=step)
            extended = self._extend(copy, file, now.size - file.tell())
        if not has_grown or extended is None:
            self._forget(path)
        if extended is None:
            self._agent.warn(_AT_RISK.format(path, _TOO_LARGE))
        else:
            self._copies[path] = extended
            self._seen[path] = now

    def _extend(self, copy: Copy, file: BinaryIO, count: int) -> Copy | None:
        """Return the copy with the file's next `count` bytes, or None if there is no room."""
        others = sum(len(it.rest) for it in self._copies.values() if it.path != copy.path)
        limit = IN_MEMORY_BYTES_MAX if self._directory else WITHOUT_DIRECTORY_BYTES_MAX
        if others + len(copy.rest) + count <= limit:
            return msgspec.structs.replace(copy, rest=copy.rest + file.read(count))
        if not self._directory:
            return None
        storage = Directory(self._directory, RETRY_S).storage
        pieces = list(copy.pieces)
        with not_a_hang():
            for start in range(0, max(count, 1), PIECE_BYTES):
                data = file.read(min(PIECE_BYTES, count - start))
                if start == 0:
                    data = copy.rest + data
                pieces.append(f"{secrets.token_hex(8)}-{xxhash.xxh3_64_hexdigest(data)}")
                storage.put(f"{FILE_PIECES}/{pieces[-1]}", data)
        return msgspec.structs.replace(copy, pieces=tuple(pieces), rest=b"")

    def _forget(self, path: str) -> None:
        self._seen.pop(path, None)
        if (copy := self._copies.pop(path, None)) and copy.pieces:
            self._retired.append(Retired(copy.pieces, copy.since, self._step + 1))

    def _delete_unused(self, committed_step: int) -> None:
        """Delete the pieces that no checkpoint needs, even one that is set aside or renamed."""
        directory = Directory(self._directory, RETRY_S)
        steps = {it.step for it in self._agent.ask(GetWriterState(), WriterState).writing}
        steps |= {it.id.step for it in directory.listing().checkpoints}
        for retired in list(self._retired):
            is_stored = any(retired.since <= it < retired.until for it in steps)
            if retired.until <= committed_step and not is_stored:
                for piece in retired.pieces:
                    directory.storage.delete(f"{FILE_PIECES}/{piece}")
                self._retired.remove(retired)

    # ---- resuming

    def restore(self, record: FilesRecord | None, step: int) -> None:
        """Give the files that this start's setup has overwritten their contents at `step`.

        A further call writes only those that have changed since.
        """
        # After a resize, this rank may continue from the record of another, whose files it lacks.
        if record is None or record.rank != self._rank:
            return
        self._flush()
        self._step = step
        self._retired = list(record.retired)
        by_name = _paths_by_name()
        for copy in record.copies:
            path = os.fsdecode(copy.path)
            namesakes = by_name[os.path.basename(path)]
            if path not in namesakes and copy.is_name_unique and len(namesakes) == 1:
                path = path if _is_backup(namesakes[0], of=path) else namesakes[0]
            if path in namesakes and _is_own_file(path) and path not in self._open_files.busy:
                self._put_back(copy, path)
            elif copy.pieces:
                self._retired.append(Retired(copy.pieces, copy.since, step + 1))
        self._offsets = self._open_files.flush()

    def _put_back(self, copy: Copy, path: str) -> None:
        if path in self._seen and not WRITES.written.get(path):
            return
        if os.stat(path).st_nlink > 1 and path not in self._offsets:
            # The file's other names must keep their contents.
            os.unlink(path)
            Path(path).touch()
        # The script may have this very file open, so it is written in place.
        with open(path, "r+b") as file, not_a_hang():
            for piece in copy.pieces:
                if (data := self._read(piece)) is None:
                    # Half a file must not pass for the loop's.
                    file.truncate(0)
                    self._open_files.seek_end(path)
                    self._agent.warn(_LOST.format(path))
                    return
                file.write(data)
            file.write(copy.rest)
            file.truncate()
            file.flush()
            self._seen[path] = _Seen.of(file)
        self._copies[path] = msgspec.structs.replace(copy, path=os.fsencode(path))
        WRITES.written[path] = Write.NOTHING
        self._open_files.seek_end(path)
        if self._rank == 0:
            self._agent.tell(LogOnce(_RESTORED.format(path)))

    def _read(self, piece: str) -> bytes | None:
        """Return None if the piece is missing or damaged."""
        with using_directory(self._directory) as directory:
            data = directory.storage.read(f"{FILE_PIECES}/{piece}")
        return data if data and piece.endswith(xxhash.xxh3_64_hexdigest(data)) else None


def _is_own_file(path: str) -> bool:
    """Return False for a symbolic link, whose target the script may never have written."""
    return os.path.isfile(path) and not os.path.islink(path)


def _is_backup(path: str, *, of: str) -> bool:
    return os.path.isfile(path) and os.path.isfile(of) and filecmp.cmp(path, of, shallow=False)


def _paths_by_name() -> dict[str, list[str]]:
    """Return the files that the setup has overwritten, by their names without the folder."""
    paths = collections.defaultdict(list)
    for path in list(WRITES.overwritten):
        paths[os.path.basename(path)].append(path)
    return paths
