"""Writes one node's share of an in-memory checkpoint to the MemoryCheckpointer's directory.

This runs on the agent's storage thread. The node that finds all files (*parts*) written *publishes*
the checkpoint, by renaming its folder. A node's *partner* is the node whose parts it replicates.

A node writes the parts of its own ranks, and the node of rank 0 also the *shared state*: the
tensors that are equal on all ranks. It then watches the folder. If its partner's parts do not
appear, it writes them from its replicas. Writing a part twice does no harm, so it is safe to
mistake a slow partner for a lost one.
"""

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Collection

import msgspec

from everstep.core.memory.parts import CheckpointId, Contents, PartId, is_complete, shared_parts
from everstep.storage.directory import (
    INCOMPLETE,
    REJECTED,
    CheckpointRecord,
    Directory,
    file_name,
    full_name,
)
from everstep.storage.files import temporary_name, write_part

# A partner that has not begun to write after this time is taken for lost.
PARTNER_START_S = 5.0
# A node stops waiting for others if the folder has not changed for this long, or for this many
# times the duration of its own write. A partner's unfinished parts are written after half of that.
PATIENCE_S = 60.0
PATIENCE_FACTOR = 4
# A node waits at least this long while another node's file is unfinished.
FLUSH_S = 300.0
# Each waiting node lists the folder, so the interval grows with the job: to 8 s at 8,000 ranks.
POLL_S = 0.05
POLL_PER_RANK_S = 0.001


class WriteCanceled(Exception):
    """The checkpoint's files may have changed, or the checkpoint is no longer wanted."""


@dataclasses.dataclass(kw_only=True)
class NodeWrite:
    """The task of writing one node's files of one checkpoint.

    One thread calls the methods. Any thread may set `is_canceled`.
    """

    directory: Directory
    checkpoint: CheckpointId
    record: CheckpointRecord
    # The parts that this node holds, each with a descriptor that belongs to this object.
    files: dict[PartId, tuple[int, Contents]]
    # The ranks that run on this node. `files` may also have replicas of other ranks' parts.
    ranks: Collection[int]
    is_canceled: bool = False
    # When the write last made progress, on the monotonic clock.
    advanced_at: float = dataclasses.field(default_factory=time.monotonic)

    def run(self, may_wait: Callable[[], bool]) -> bool:
        """Write this node's parts, and wait for the rest. Raises OSError and WriteCanceled.

        Return True if the checkpoint is now published or rejected, or a newer one is published.

        `may_wait` returns False once another write is queued. This node then finishes its own and
        its partner's parts, but does not wait for those of other nodes.
        """
        try:
            return self._is_published() or self._write_and_wait(may_wait)
        except OSError:
            # A node that publishes the checkpoint renames the folder while the others use it.
            if self._is_published():
                return True
            raise

    def close(self) -> None:
        for descriptor, _ in self.files.values():
            os.close(descriptor)
        self.files = {}

    def _is_published(self) -> bool:
        """Return whether this checkpoint is published or rejected, or a newer one replaces it."""
        own = self.checkpoint
        has_newer = any(it >= own and it.kind is own.kind for it in self.directory.checkpoints())
        return has_newer or own in self.directory.checkpoints(REJECTED)

    def _write_and_wait(self, may_wait: Callable[[], bool]) -> bool:
        checkpoint = self.checkpoint
        began_at = time.monotonic()
        # Missing parents are not created, since they mean that the storage is not mounted.
        self.directory.folder(checkpoint, INCOMPLETE).mkdir(exist_ok=True)
        durable, begun = self.directory.written_parts(checkpoint)
        # A part with `slices` is shared state, which counts as rank 0's.
        own = {it for it in self._missing(durable) if (0 if it.slices else it.index) in self.ranks}
        self._write(own)
        self._advance()
        patience_s = max(PATIENCE_S, PATIENCE_FACTOR * (self.advanced_at - began_at))
        growing_bytes = 0

        while not self._is_published():
            if (listed := self.directory.written_parts(checkpoint)) != (durable, begun):
                durable, begun = listed
                self._advance()
            if is_complete(checkpoint, durable):
                slices = len(shared_parts(checkpoint, durable))
                record = msgspec.structs.replace(self.record, slices=slices)
                self.directory.publish(checkpoint, record)
                return True
            now = time.monotonic()
            if now > self.advanced_at + patience_s / 4:
                size = self.directory.bytes_being_written(checkpoint)
                if size != growing_bytes:
                    growing_bytes = size
                    self._advance()
            quiet_s = now - self.advanced_at
            missing = self._missing(durable)
            has_not_begun = not missing & begun and now > began_at + PARTNER_START_S
            # A file does not grow while it is flushed, which may take most of the time.
            has_waited_long = quiet_s > (
                max(patience_s, FLUSH_S) if begun - durable else patience_s
            )
            if missing and (has_not_begun or quiet_s > patience_s / 2):
                self._write(missing)
            elif self.is_canceled or (not missing and (has_waited_long or not may_wait())):
                return False
            else:
                time.sleep(POLL_S + POLL_PER_RANK_S * checkpoint.world_size)
        return True

    def _missing(self, durable: set[PartId]) -> set[PartId]:
        """Return the missing parts that this node is to write, itself or for its partner."""
        has_rank_0 = PartId(self.checkpoint, 0) in self.files
        owes_shared = has_rank_0 and not shared_parts(self.checkpoint, durable)
        return {part for part in self.files if owes_shared or not part.slices} - durable

    def _write(self, parts: set[PartId]) -> None:
        folder = self.directory.folder(self.checkpoint, INCOMPLETE)
        paths = {part: temporary_name(folder / file_name(part)) for part in sorted(parts)}
        try:
            # The empty files show the partner that this node is at work.
            for path in paths.values():
                path.touch()
            for part, path in list(paths.items()):
                write_part(path, full_name(part), *self.files[part], self._advance)
                path.rename(folder / file_name(part))
                del paths[part]
        finally:
            for path in paths.values():
                with contextlib.suppress(OSError):
                    path.unlink(missing_ok=True)
                    (self.directory.folder(self.checkpoint) / path.name).unlink()

    def _advance(self) -> None:
        """Record progress, and raise WriteCanceled if the write was canceled."""
        self.advanced_at = time.monotonic()
        if self.is_canceled:
            raise WriteCanceled
