"""Lists, publishes and deletes the checkpoints in `es.MemoryCheckpointer(directory=...)`.

Agents write there, and the workers of a resuming job read. Each checkpoint is a folder with one
file per *part*: a rank's own state, or a slice of the state that all ranks share.

The nodes write into a folder whose name begins with "incomplete-". Whichever node finds all files
there *publishes* the checkpoint, by renaming the folder. The nodes do not coordinate, so several
may do any of these operations at once.

A *stage* is the training of one MemoryCheckpointer `name`. Its checkpoints are ordered by
*generation*, which grows each time that the ranks begin the stage, and then by step. A FINAL
checkpoint is saved after the loop, and a REGULAR one within it. A *rejected* checkpoint must not be
resumed although it is intact, for example because the script or an operator has discarded it.
"""

import contextlib
import os
import re
import urllib.parse
from pathlib import Path

import msgspec

from everstep.core.memory.choice import StageCompletion, Stored
from everstep.core.memory.parts import CheckpointId, CheckpointKind, PartId
from everstep.storage.files import read_record, sync_folder, write_record

CHECKPOINTS_KEPT = 2
# `bytes_being_written` opens at most this many files.
FILES_WATCHED = 64
RECORD = "checkpoint.jsonl"
# This file records that the stage's training loop has ended.
COMPLETION = "completion.jsonl"

# A folder's name begins with one of these.
PUBLISHED = ""
INCOMPLETE = "incomplete-"
REJECTED = "rejected-"
DAMAGED = "damaged-"
_DELETED = "deleted-"

_FOLDER = re.compile(
    r"(?P<prefix>[a-z]+-)?step-(?P<step>\d+)(?P<final>-final)?"
    r"-g(?P<generation>\d+)-w(?P<world_size>\d+)-(?P<nonce>[0-9a-f]{8})"
)
_PART = re.compile(r"(rank|shared)-(?P<index>\d+)(-of-(?P<slices>\d+))?\.bin")
_OWN_FILE = re.compile(rf"({_PART.pattern}|{re.escape(RECORD)})(?P<temporary>\.[0-9a-f]+\.tmp)?")


class CheckpointRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What a stored checkpoint has besides its parts. This is a stored format."""

    # The shared state is divided into this many files.
    slices: int = 0
    saved_at: float  # seconds since the epoch
    # The script's command-line arguments, with secrets removed.
    arguments: tuple[str, ...] = ()
    # The number at which the script's loop began when nothing was restored.
    first_start: int = 0


def stage_path(directory: str, name: str) -> str:
    """Return where a training stage stores its checkpoints."""
    if not name:
        return directory
    return os.path.join(directory, f"stage-{urllib.parse.quote(name, safe='')}")


def folder_name(checkpoint: CheckpointId) -> str:
    final = "-final" if checkpoint.kind is CheckpointKind.FINAL else ""
    origin = f"g{checkpoint.generation}-w{checkpoint.world_size}-{checkpoint.nonce}"
    return f"step-{checkpoint.step}{final}-{origin}"


def parse_folder_name(name: str) -> tuple[str, CheckpointId] | None:
    """Return the prefix and the checkpoint, or None if Everstep has not made this name."""
    if (found := _FOLDER.fullmatch(name)) is None:
        return None
    checkpoint = CheckpointId(
        generation=int(found["generation"]),
        step=int(found["step"]),
        nonce=found["nonce"],
        world_size=int(found["world_size"]),
        kind=CheckpointKind.FINAL if found["final"] else CheckpointKind.REGULAR,
    )
    return found["prefix"] or PUBLISHED, checkpoint


def file_name(part: PartId) -> str:
    return f"shared-{part.index}-of-{part.slices}.bin" if part.slices else f"rank-{part.index}.bin"


def full_name(part: PartId) -> str:
    """Return the path of a published part within the directory."""
    return f"{folder_name(part.checkpoint)}/{file_name(part)}"


class Directory:
    """The directory of one training stage. Methods raise OSError."""

    def __init__(self, path: str) -> None:
        self.path = Path(path)

    def folder(self, checkpoint: CheckpointId, prefix: str = PUBLISHED) -> Path:
        return self.path / f"{prefix}{folder_name(checkpoint)}"

    def checkpoints(self, prefix: str = PUBLISHED) -> list[CheckpointId]:
        """Return the checkpoints whose folders have this prefix, newest first."""
        return sorted((it for found, it in self._folders() if found == prefix), reverse=True)

    def _folders(self) -> list[tuple[str, CheckpointId]]:
        return list(filter(None, map(parse_folder_name, os.listdir(self.path))))

    def scan(self) -> Stored:
        """Return the published checkpoints, the completion record and the highest generation.

        Raises DamagedFile if that record is damaged.
        """
        completion = StageCompletion()
        if COMPLETION in os.listdir(self.path):
            completion = read_record(self.path / COMPLETION, StageCompletion)
        generations = [checkpoint.generation for _, checkpoint in self._folders()]
        return Stored(
            checkpoints=tuple(self.checkpoints()),
            completion=completion,
            generation=max([completion.generation, *generations]),
        )

    def written_parts(self, checkpoint: CheckpointId) -> tuple[set[PartId], set[PartId]]:
        """Return an incomplete checkpoint's durable parts, and those still being written."""
        durable: set[PartId] = set()
        begun: set[PartId] = set()
        for found in map(_OWN_FILE.fullmatch, os.listdir(self.folder(checkpoint, INCOMPLETE))):
            if found is not None and found["index"]:
                part = PartId(checkpoint, int(found["index"]), int(found["slices"] or 0))
                (begun if found["temporary"] else durable).add(part)
        return durable, begun

    def bytes_being_written(self, checkpoint: CheckpointId) -> int:
        """Return the size of some unfinished files, which shows whether other nodes are at work."""
        total = 0
        for path in sorted(self.folder(checkpoint, INCOMPLETE).glob("*.tmp"))[:FILES_WATCHED]:
            # NFS refreshes a file's size when it is opened.
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
                total += os.fstat(file.fileno()).st_size
        return total

    def publish(self, checkpoint: CheckpointId, record: CheckpointRecord) -> None:
        incomplete = self.folder(checkpoint, INCOMPLETE)
        write_record(incomplete / RECORD, record)
        incomplete.rename(self.folder(checkpoint))
        sync_folder(self.path)

    def set_aside(self, checkpoint: CheckpointId, prefix: str) -> None:
        """Add `prefix` to the name of a published checkpoint's folder, if it still exists."""
        with contextlib.suppress(FileNotFoundError):
            self.folder(checkpoint).rename(self.folder(checkpoint, prefix))
        sync_folder(self.path)

    def reject(self, before: CheckpointId, job: str) -> list[Path]:
        """Rename older checkpoints to `rejected-*`, so none is resumed. Return the new folders.

        Another node may not know of this, and publish such a checkpoint later. So an empty file
        tells that node to set it aside too.
        """
        (self.path / f".rejected-{job}-{before.generation}-{before.step}").touch()
        return self.apply_rejections(job)

    def apply_rejections(self, job: str) -> list[Path]:
        """Set aside the checkpoints that the marker files of `reject` cover for this job.

        Return their new folders.
        """
        marker = re.compile(rf"\.rejected-{job}-(\d+)-(\d+)")
        markers = filter(None, map(marker.fullmatch, os.listdir(self.path)))
        limits = [CheckpointId(int(it[1]), int(it[2])) for it in markers]
        rejected = [it for it in self.checkpoints() if limits and it < max(limits)]
        for checkpoint in rejected:
            self.set_aside(checkpoint, REJECTED)
        return [self.folder(checkpoint, REJECTED) for checkpoint in rejected]

    def delete_old(self) -> None:
        """Keep the newest checkpoints, including one from which an unfinished job can resume."""
        published = self.checkpoints()
        regular = [it for it in published if it.kind is CheckpointKind.REGULAR]
        for checkpoint in published[CHECKPOINTS_KEPT:]:
            if checkpoint not in regular[:1]:
                self.set_aside(checkpoint, _DELETED)
        for checkpoint in self.checkpoints(_DELETED):
            self._delete(self.folder(checkpoint, _DELETED))
        if regular:
            self.delete_incomplete(CheckpointId(regular[0].generation, regular[0].step + 1))

    def delete_incomplete(self, before: CheckpointId) -> None:
        for checkpoint in self.checkpoints(INCOMPLETE):
            if checkpoint < before:
                self._delete(self.folder(checkpoint, INCOMPLETE))

    def _delete(self, folder: Path) -> None:
        """Delete Everstep's files, and the folder if nothing else is in it."""
        if folder.is_symlink():
            # The user has linked a checkpoint of another directory.
            return
        with contextlib.suppress(FileNotFoundError):
            for name in filter(_OWN_FILE.fullmatch, os.listdir(folder)):
                (folder / name).unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            folder.rmdir()
