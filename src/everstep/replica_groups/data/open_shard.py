"""Reads one shard of a ShardedLoader, from the first batch that the job has not trained on.

state/seeker.py gets the loader to that batch. The ranks of a group take the loader's batches in
turn. So all positions here count *batch sets*, which have one batch for each rank.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from everstep.errors import EverstepError
from everstep.replica_groups.data.read_errors import UnreadablePiece
from everstep.replica_groups.data.shard_queue import batch_after
from everstep.state.loader_batches import indices_of
from everstep.state.packing import pack, unpack
from everstep.state.seeker import Bookmark, Seeker
from everstep.state.stateful import has_state_dict


class LoaderState(NamedTuple):
    """The state of a shard's loader after it has yielded `batches` batch sets."""

    batches: int
    # The loader's `state_dict()` and a hash of its next batches, serialized by `pack`.
    content: bytes

    @classmethod
    def of(cls, bookmark: Bookmark) -> LoaderState:
        return cls(bookmark.position, pack([unpack(bookmark.state), bookmark.next_checksum]))

    def bookmark(self) -> Bookmark:
        state, next_checksum = unpack(self.content)
        return Bookmark(self.batches, pack(state), next_checksum)


class Start(NamedTuple):
    """Where the reading of a shard begins, and what it skips."""

    # The first batch that is neither committed nor skipped.
    batch: int
    # A state of the loader from that batch or an earlier one.
    state: LoaderState | None
    skipped: frozenset[int]
    # The job has skipped the shard from this batch on.
    end: int | None


class Failure(NamedTuple):
    """An exception that the loader has raised while it read, or moved to, batch `batch`."""

    batch: int
    error: Exception
    # The loader's later batches can be read without this one.
    can_be_passed: bool
    # The cause may be the state that was loaded, and not the data.
    may_be_of_state: bool

    @property
    def piece(self) -> str:
        """The unreadable part of the shard, such as a file, if the loader has named it, or ""."""
        return self.error.piece if isinstance(self.error, UnreadablePiece) else ""


class OpenShard:
    """Returns a shard's batches one by one, and repeats those that an aborted step has taken.

    It reads one batch ahead, in order to know which one is the last. An exception in that read is
    kept as `failure`, and the batches before it can still be taken.
    """

    def __init__(
        self,
        open_loader: Callable[[], Any],
        start: Start,
        is_cancelled: threading.Event,
        *,
        rank: int,
        ranks: int,
        state_every: int,
    ) -> None:
        # The position of the first batch set that is not committed.
        self.committed = start.batch
        self._start = start
        self._is_cancelled = is_cancelled
        # The newest state of the loader. It is taken after every `state_every` batch sets.
        self.state: LoaderState | None = None
        self._state_every = state_every
        self._rank = rank
        self._ranks = ranks
        # This is None if the shard has no batch left, or has failed.
        self._seeker: Seeker | None = None
        # Whether the seeker omits the skipped batches by itself.
        self._omits_skipped = False
        self._is_loading_state = False
        self.failure: Failure | None = None
        # The position in the shard: how many batch sets have been read or skipped.
        self._read_count = 0
        # This rank's batches that are read but not committed. `take` has handed out the first
        # `_taken_count` of them.
        self._uncommitted: list[Any] = []
        self._taken_count = 0

        with self._keeping_errors():
            self._open(open_loader, start.state)
            self._read_ahead()

    def _open(self, open_loader: Callable[[], Any], state: LoaderState | None) -> None:
        """Make the loader, and seek as close to the first uncommitted batch as it allows."""
        if self._is_past_end(self.committed):
            return
        seeker = Seeker(open_loader, batches_per_read=self._ranks)
        self._seeker = seeker
        if state is not None and has_state_dict(seeker.loader):
            self._is_loading_state = True
            seeker.go_to(state.bookmark())
            self._is_loading_state = False
            self._read_count = seeker.position
            self.state = None if seeker.bookmark is None else state
        elif (indices := indices_of(seeker.loader)) is not None:
            self._use_indices(seeker, indices)

    @contextlib.contextmanager
    def _keeping_errors(self) -> Iterator[None]:
        """Store an exception from the block as `failure`, unless it is an EverstepError."""
        try:
            yield
        except EverstepError:
            raise
        except Exception as error:
            # The script's loader may raise anything, and cannot be read on after that.
            self._seeker = None
            has_other_cause = isinstance(error, UnreadablePiece | OSError)
            self.failure = Failure(
                batch=max(self._read_count, self.committed),
                error=error,
                can_be_passed=self._omits_skipped,
                may_be_of_state=self._is_loading_state and not has_other_cause,
            )

    def _use_indices(self, seeker: Seeker, indices: list[list[int]]) -> None:
        start_batch = self.committed
        # The loader is a plain DataLoader, which has no state to keep. `indices` has the dataset
        # indices of each batch. So a copy of the loader can begin anywhere, and need not load the
        # other ranks' batches at all.
        starts = range(start_batch * self._ranks, len(indices), self._ranks)
        own_indices = [
            self._batch_for_rank(indices[start : start + self._ranks])
            for start in starts
            if start // self._ranks not in self._start.skipped
        ]
        seeker.use_indices(own_indices, start_batch)
        self._read_count = start_batch
        self._omits_skipped = True
        # The copy yields only this rank's batches, so it is read as if this were the only rank.
        self._rank = 0
        self._ranks = 1

    @property
    def start(self) -> Start:
        """Where to begin in order to read the uncommitted batches again."""
        return self._start._replace(batch=self.committed)

    @property
    def has_batch(self) -> bool:
        return self._taken_count < len(self._uncommitted)

    @property
    def has_ended(self) -> bool:
        return self._taken_count == len(self._uncommitted) and self.failure is None

    def read_through(self, batch: int) -> None:
        """Read ahead up to and with this batch, unless the shard ends or fails before it."""
        with self._keeping_errors():
            count = -1
            while count < self._read_count <= batch and self.failure is None:
                count = self._read_count
                self._read_ahead()

    def take(self) -> Any:
        """Return the next batch. There must be one."""
        self._taken_count += 1
        # Stay one batch ahead. Otherwise `has_ended` would be True before the shard's end.
        if self._taken_count == len(self._uncommitted) and self.failure is None:
            with self._keeping_errors():
                self._read_ahead()
        return self._uncommitted[self._taken_count - 1]

    def commit(self, batches: int) -> None:
        """Count the oldest `batches` of the taken batches as committed, and drop them."""
        self.committed = batch_after(self.committed, batches, self._start.skipped)
        if self.state is not None and self.state.batches <= self.committed:
            self._start = self._start._replace(state=self.state)
        self._taken_count -= batches
        del self._uncommitted[:batches]

    def rewind(self) -> None:
        """Rewind to the first uncommitted batch, so that `take` returns it again."""
        self._taken_count = 0

    def _read_ahead(self) -> None:
        """Read the next batch that is neither committed nor skipped into the buffer, if any."""
        while self._read_count < self.committed or self._read_count in self._start.skipped:
            if self._is_cancelled.is_set() or self._is_past_end(self._read_count):
                return
            if self._omits_skipped:
                self._read_count += 1
            elif self._read_one():
                self._uncommitted.pop()
            else:
                return
        if not self._is_past_end(self._read_count):
            self._read_one()

    def _is_past_end(self, batch: int) -> bool:
        return self._start.end is not None and batch >= self._start.end

    def _read_one(self) -> bool:
        """Read the loader's next batch into the buffer. Return False at the shard's end."""
        seeker = self._seeker
        if seeker is None:
            return False
        is_state_due = self._is_state_due(seeker)
        next_set = seeker.read(takes_bookmark=is_state_due)
        if is_state_due and seeker.bookmark is not None:
            self.state = LoaderState.of(seeker.bookmark)
        if not next_set:
            return False
        self._uncommitted.append(self._batch_for_rank(next_set))
        self._read_count += 1
        return True

    def _is_state_due(self, seeker: Seeker) -> bool:
        if not has_state_dict(seeker.loader) or self._read_count == 0:
            return False
        if self.state is not None and self.state.batches == self._read_count:
            return False
        # Also take a state after the first batch, so that an unserializable state fails early.
        return self._read_count == 1 or self._read_count % self._state_every == 0

    def _batch_for_rank(self, batches: list[Any]) -> Any:
        """Return this rank's batch of a set. In a short last set several ranks get the same."""
        return batches[self._rank % len(batches)]
