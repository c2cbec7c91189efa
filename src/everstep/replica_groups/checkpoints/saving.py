"""How the ranks of a replica group write one checkpoint. They coordinate that through files.

1. Rank 0 checks who owns the folder, and writes an Intent, which announces the checkpoint.
2. Each rank writes its data file. A rank other than 0 waits for the Intent first, and afterwards
   writes a Receipt, which lists what it has written.
3. Rank 0 waits for the Receipts, and writes the Proof (the checksums) and then `.metadata`.

So no process group is needed, and a rank may be killed at any moment: a folder without `.metadata`
does not count as a checkpoint. Before these steps, ranks that hold copies of the model may exchange
checksums, to divide the tensors among themselves (slices.py).
"""

import contextlib
import dataclasses
import logging
import threading
import time
from collections.abc import Callable
from typing import BinaryIO

import msgspec

from everstep.errors import ConfigError, EverstepError
from everstep.replica_groups.checkpoints import dcp_format, files
from everstep.replica_groups.checkpoints.files import (
    METADATA,
    Damaged,
    Entry,
    Intent,
    Proof,
    Receipt,
)
from everstep.replica_groups.checkpoints.finite import describe_nonfinite
from everstep.replica_groups.checkpoints.ownership import Ownership
from everstep.replica_groups.checkpoints.pruning import Pruner
from everstep.replica_groups.checkpoints.reading import Checkpoint
from everstep.replica_groups.checkpoints.time_limit import Progress
from everstep.replica_groups.checkpoints.tree import StateCopy
from everstep.settings.redaction import command_digest
from everstep.storage.file_system import Storage, StorageFailed

# A file is fsynced after this many bytes. A single long fsync at the end would look like a hang.
_SYNC_BYTES = 256 << 20
_POLL_MIN_S = 0.005
_POLL_MAX_S = 0.5


log = logging.getLogger("everstep")


class NotWritten(EverstepError):
    """The save cannot be completed: another rank has failed, or a file is missing or truncated."""


class NotReadable(EverstepError):
    """The checkpoint is complete, but a job could not resume from it."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Writer:
    """What one rank needs to write checkpoints.

    `name` goes into the file names (files.py). It is the same on all ranks of the group. A writer
    without a `pruner` deletes no checkpoint, and does not claim the folder.
    """

    storage: Storage
    ownership: Ownership
    pruner: Pruner | None
    name: str
    rank: int
    ranks: int
    keep_every: int | None
    # This is set once the index of one of this writer's checkpoints has been read back.
    has_read_back: threading.Event = dataclasses.field(default_factory=threading.Event)


class Saving:
    """Writes one rank's part of one checkpoint. It runs on a background thread."""

    def __init__(
        self, writer: Writer, job: str, step: int, copy: StateCopy, progress: Progress
    ) -> None:
        self._writer = writer
        self._storage = writer.storage
        self._job = job
        self._step = step
        self._copy = copy
        # The save calls `progress.record()` whenever it advances. A save that stalls for too
        # long is abandoned, and its next such call raises SaveAbandoned.
        self._progress = progress
        # The subfolder that this job saves into, or "" for the folder itself (ownership.py).
        self._subfolder = ""
        # The files that are deleted again if the checkpoint fails.
        self._written: list[str] = []

    @property
    def url(self) -> str:
        return self._storage.url_of(self._folder)

    # ---- rank 0

    def lead(self, wait_for_previous: Callable[[], None]) -> None:
        """Write the checkpoint. When this returns it is complete.

        `wait_for_previous` blocks while the previous save is still running.
        """
        writer = self._writer
        # The Intent carries checksums of rank 0's unsharded tensors, so that the other ranks can
        # skip the tensors that are equal to rank 0's.
        digests = dict(self._digests()) if writer.ranks > 1 else {}
        self._subfolder = self._current_subfolder()
        try:
            self._written.append(files.intent_name(writer.name))
            intent = Intent(
                files.VERSION,
                self._job,
                digests,
                writer.ownership.history,
                checksums=self._copy.division.checksums,
                writers=self._copy.division.writers,
            )
            self._put(files.intent_name(writer.name), intent)
            wait_for_previous()
            receipts = [self._write_data(), *self._await_receipts()]
            metadata = dcp_format.metadata_of(receipts, self._copy.key_paths, writer.name)
            self._move_if_displaced()
            self._prepare_completion(receipts, metadata)
        except Exception:
            self._delete_written()
            raise
        # This write is outside of the `try` on purpose. Even if it reports an error, `.metadata`
        # may have been written. The checkpoint is then complete, and its data must stay.
        self._progress.record()
        self._storage.put(f"{self._folder}/{METADATA}", metadata, self._make_room)

    def read_back_if_first(self) -> None:
        """Read the index as a resume would, unless that has worked before. Raises NotReadable.

        Whether an index can be read depends on the releases of Python and torch. A fault of that
        kind should show at the first save, and not at the resume after a disaster.
        """
        if self._writer.has_read_back.is_set():
            return
        self._progress.record()
        try:
            Checkpoint.at(self._storage, self._subfolder, self._step).check_sizes()
        except StorageFailed:
            # That says nothing against the checkpoint. The next save tries again.
            return
        except (ConfigError, Damaged) as error:
            raise NotReadable(f"it cannot be read back: {error}") from error
        self._writer.has_read_back.set()

    def clean_up(self) -> None:
        """Delete this checkpoint's Receipts and Intent, and the checkpoints beyond `keep`."""
        writer = self._writer
        for rank in range(1, writer.ranks):
            self._progress.record()
            self._storage.delete(f"{self._folder}/{files.receipt_name(writer.name, rank)}")
        self._storage.delete(f"{self._folder}/{files.intent_name(writer.name)}")
        if writer.pruner is not None:
            writer.pruner.prune(self._subfolder, self._step, self._job, self._progress.record)
            writer.pruner.warn_of_other_jobs(self._subfolder, self._step)
            writer.ownership.publish_whereabouts()

    def _current_subfolder(self) -> str:
        return self._writer.ownership.current_subfolder(may_claim=self._writer.pruner is not None)

    def _await_receipts(self) -> list[Receipt]:
        """Wait for the other ranks' Receipts. Raises NotWritten if a rank reports an error."""
        ranks = range(1, self._writer.ranks)
        missing = {files.receipt_name(self._writer.name, rank): rank for rank in ranks}
        receipts: dict[int, Receipt] = {}
        sizes: dict[str, int] = {}

        def check() -> list[Receipt] | None:
            nonlocal sizes
            before, sizes = sizes, self._storage.list(self._folder)
            # A file that has appeared or grown shows that another rank is making progress.
            if sizes != before:
                self._progress.record()
            for name in missing.keys() & sizes.keys():
                receipt = files.decode(self._read(name), Receipt, f"{self.url}/{name}")
                rank = missing.pop(name)
                self._written.append(name)
                if receipt.error:
                    raise NotWritten(f"rank {rank}: {receipt.error}")
                self._written.append(receipt.file)
                receipts[rank] = receipt
            self._progress.waiting_for = f"ranks {sorted(missing.values())[:8]} of this group"
            return None if missing else [receipts[rank] for rank in ranks]

        return self._poll(check) if missing else []

    def _move_if_displaced(self) -> None:
        """Move the written files if another job has taken the folder over during this save.

        They go into this job's own subfolder (ownership.py), where the save is then completed.
        """
        old_folder = self._folder
        self._subfolder = self._current_subfolder()
        if self._folder != old_folder:
            for name in self._written:
                self._progress.record()
                self._storage.move(f"{old_folder}/{name}", f"{self._folder}/{name}")
            self._storage.delete_if_empty(old_folder)

    def _prepare_completion(self, receipts: list[Receipt], metadata: bytes) -> None:
        """Check the data files' sizes, back up an existing `.metadata`, and write the Proof."""
        name = self._writer.name
        sizes = self._storage.list(self._folder)
        parts = {
            receipt.file: tuple(entry.part for entry in receipt.entries) for receipt in receipts
        }
        # A data file must end where its last part ends. There is always a last part: each rank
        # writes at least its state's layout (tree.py).
        for file, (*_, last) in parts.items():
            if sizes.get(file) != last.offset + last.length:
                raise NotWritten(f"{self.url}/{file} does not have the size that was written")
        was_step_saved_before = METADATA in sizes
        if was_step_saved_before:
            # `lead` is about to replace the older save's `.metadata`. Keep a copy, without which
            # that save's data files would be useless.
            backup = f"{self._folder}/{files.replaced_metadata_name(name)}"
            self._storage.put(backup, self._read(METADATA), self._make_room)
        nonfinite = sorted({path for receipt in receipts for path in receipt.nonfinite})
        if nonfinite:
            text = "%s in %s. It does not replace any checkpoint with finite weights"
            log.warning(text, describe_nonfinite(nonfinite), self.url)
        keep_every = self._writer.keep_every
        proof = Proof(
            version=files.VERSION,
            job=self._job,
            history=self._writer.ownership.history,
            saved_at=time.time(),
            metadata=files.digest_of(metadata),
            files=parts,
            nonfinite=tuple(nonfinite),
            is_first=not self._has_earlier_checkpoint(),
            is_kept=keep_every is not None and self._step % keep_every == 0,
            command=command_digest(),
        )
        self._written.append(files.proof_name(name))
        self._put(files.proof_name(name), proof)

    def _has_earlier_checkpoint(self) -> bool:
        # A job that saves into a subfolder may have earlier ones in the folder itself.
        return bool(self._subfolder) or any(
            step < self._step and Checkpoint.at(self._storage, "", step).was_completed
            for step in files.steps_among(self._storage.list())
        )

    def _delete_written(self) -> None:
        """Delete the files of a failed save. Any that stay are deleted after a later checkpoint."""
        with contextlib.suppress(StorageFailed):
            for name in reversed(self._written):
                # With several ranks the Intent stays. A slow rank may not have read it yet, and
                # would wait for it until the timeout.
                if self._writer.ranks == 1 or name != files.intent_name(self._writer.name):
                    self._storage.delete(f"{self._folder}/{name}")
            self._storage.delete_if_empty(self._folder)

    # ---- the other ranks

    def follow(self) -> None:
        """Write this rank's data, and tell rank 0."""
        writer = self._writer
        receipt_name = files.receipt_name(writer.name, writer.rank)
        digests = dict(self._digests())
        self._progress.waiting_for = "rank 0 of this group"
        try:
            intent = self._poll(self._find_intent)
            self._job = intent.job
            self._copy.compare_with_rank_0(intent, digests)
            self._put(receipt_name, self._write_data())
        except StorageFailed as error:
            with contextlib.suppress(StorageFailed):
                self._put(receipt_name, Receipt(files.VERSION, error=str(error)))
            raise

    def _find_intent(self) -> Intent | None:
        """Look for rank 0's Intent in both possible folders, and switch to the one that has it."""
        name = files.intent_name(self._writer.name)
        for subfolder in ("", self._writer.ownership.fallback_subfolder):
            if name in self._storage.list(files.step_folder(subfolder, self._step)):
                self._subfolder = subfolder
                return files.decode(self._read(name), Intent, f"{self.url}/{name}")
        return None

    # ---- every rank

    @property
    def _folder(self) -> str:
        return files.step_folder(self._subfolder, self._step)

    def _digests(self) -> list[tuple[str, str]]:
        """Return what `StateCopy.digests` yields. Each checksum counts as progress."""
        digests = []
        for item in self._copy.digests():
            self._progress.record()
            digests.append(item)
        return digests

    def _write_data(self) -> Receipt:
        name = self._unused_data_name()
        self._written.append(name)
        entries = self._storage.write(f"{self._folder}/{name}", self._fill, self._make_room)
        # This raises SaveAbandoned if the save was abandoned meanwhile. Abandoning it frees the
        # tensors, so the file may be incomplete.
        self._progress.record()
        return Receipt(files.VERSION, name, entries, nonfinite=tuple(self._copy.nonfinite))

    def _unused_data_name(self) -> str:
        """Return torch's usual data file name, or a unique name if another writer used the folder.

        Two groups may save the same step at the same time, and must not both take the usual name.
        Each writes its Intent first, and lists the folder afterwards. So at least one of them sees
        the other's Intent, and takes a unique name.
        """
        writer = self._writer
        usual = files.data_name(writer.rank)
        names = self._storage.list(self._folder)
        others = set(files.intents_among(names)) - {files.intent_name(writer.name)}
        is_used = others or usual in names or METADATA in names or files.proofs_among(names)
        if is_used:
            return files.data_name(writer.rank, writer.name)
        return usual

    def _fill(self, file: BinaryIO) -> tuple[Entry, ...]:
        unsynced = 0

        def on_progress(size: int) -> None:
            nonlocal unsynced
            unsynced += size
            if unsynced >= _SYNC_BYTES:
                self._storage.sync(file)
                unsynced = 0
            self._progress.record()

        parts = dcp_format.PartWriter(file, on_progress)
        contents = self._copy.contents()
        entries = tuple(Entry(name, shard, parts.add(value)) for name, shard, value in contents)
        parts.finish()
        return entries

    def _put(self, name: str, file: msgspec.Struct) -> None:
        self._progress.record()
        self._storage.put(f"{self._folder}/{name}", msgspec.json.encode(file), self._make_room)

    def _read(self, name: str) -> bytes:
        data = self._storage.read(f"{self._folder}/{name}")
        if data is None:
            raise NotWritten(f"{self.url}/{name} has disappeared")
        return data

    def _make_room(self) -> bool:
        """Delete an older checkpoint when the storage is full. Return whether one was deleted."""
        return self._writer.pruner is not None and self._writer.pruner.make_room(
            self._subfolder, self._step, self._job, self._progress.record
        )

    def _poll[Found](self, check: Callable[[], Found | None]) -> Found:
        pause_s = _POLL_MIN_S
        while (found := check()) is None:
            self._progress.pause(pause_s)
            pause_s = min(1.5 * pause_s, _POLL_MAX_S)
        # Reset the text for log messages to its default, "the storage".
        self._progress.waiting_for = Progress.waiting_for
        return found
