"""Reads one shard of a ShardedLoader, from the first batch that the job has not trained on.

There are three ways to seek to that batch. The first that the shard's loader supports is used:

1. Load the loader's `state_dict()` that the shard's last reader has shared, and read on from there.
2. For a DataLoader over a map-style dataset, load only the remaining indices.
3. Read from the beginning, and drop the batches that were already trained on (*committed*).

The ranks of a group take the loader's batches in turn. So all positions here count batch sets.
"""

import contextlib
import itertools
import logging
import threading
from collections import UserDict
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import xxhash

from everstep.engine.evaluation.loader_batches import indices_of, loader_like
from everstep.errors import ConfigError, EverstepError
from everstep.recovery.packing import pack, unpack
from everstep.train.data.read_errors import UnreadablePiece
from everstep.train.data.shard_queue import batch_after

log = logging.getLogger("everstep")


class LoaderState(NamedTuple):
    """The state of a shard's loader after it has yielded `batches` batch sets."""

    batches: int
    # The loader's `state_dict()` and a hash of its next batches, serialized by `pack`.
    content: bytes


class Start(NamedTuple):
    """Where the reading of a shard begins, and what it leaves out."""

    # The first batch that is neither committed nor skipped.
    batch: int
    # A state of the loader from that batch or an earlier one.
    state: LoaderState | None
    skipped: frozenset[int]
    # The job has given up the shard from this batch on.
    end: int | None


class Failure(NamedTuple):
    """The loader has raised on its way to this batch."""

    batch: int
    error: Exception
    # The loader's later batches can be read without this one.
    can_be_passed: bool
    # The cause may be the state that was loaded, and not the data.
    may_be_of_state: bool

    @property
    def piece(self) -> str:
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
        self.committed = start.batch
        self._start = start
        self._is_cancelled = is_cancelled
        # The newest state of the loader. It is taken after every `state_every` batch sets.
        self.state: LoaderState | None = None
        self._state_every = state_every
        self._rank = rank
        self._ranks = ranks
        self._loader: Any = None
        self._is_stateful = False
        # Whether `_batches` leaves the skipped batches out by itself.
        self._omits_skipped = False
        self._is_loading_state = False
        self.failure: Failure | None = None
        self._batches: Iterator[Any] = iter(())
        # The position of `_batches` in the shard: how many batch sets have been read or skipped.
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
        start_batch = self.committed
        if self._is_past_end(start_batch):
            return
        self._loader = open_loader()
        self._is_stateful = all(
            hasattr(self._loader, it) for it in ("state_dict", "load_state_dict")
        )
        if state is None or not self._is_stateful:
            self._seek_without_state(start_batch)
        elif not self._seek_by_state(state):
            log.warning(
                "a loader did not continue at the saved position after load_state_dict(), so it is "
                "read again from its beginning"
            )
            self._loader = open_loader()
            self._seek_without_state(start_batch)

    @contextlib.contextmanager
    def _keeping_errors(self) -> Iterator[None]:
        try:
            yield
        except EverstepError:
            raise
        except Exception as error:
            # The script's loader may raise anything, and cannot be read on after that.
            self._batches = iter(())
            has_other_cause = isinstance(error, UnreadablePiece | OSError)
            self.failure = Failure(
                batch=max(self._read_count, self.committed),
                error=error,
                can_be_passed=self._omits_skipped,
                may_be_of_state=self._is_loading_state and not has_other_cause,
            )

    def _seek_by_state(self, state: LoaderState) -> bool:
        """Load the state, and return whether the loader then yields the expected batches.

        Some loaders do not, such as those of the `datasets` library with a shuffle.
        """
        loader_state, digest_of_next = unpack(state.content)
        self._is_loading_state = True
        self._loader.load_state_dict(loader_state)
        batches = iter(self._loader)
        first_set = list(itertools.islice(batches, self._ranks))
        self._is_loading_state = False
        if digest_of_next and digest_of(first_set) != digest_of_next:
            return False
        self.state = state
        self._read_count = state.batches
        self._batches = itertools.chain(first_set, batches)
        return True

    def _seek_without_state(self, start_batch: int) -> None:
        """Seek to `start_batch` if the loader's indices are known, and else to the beginning."""
        indices = indices_of(self._loader)
        if indices is None:
            self._batches = iter(self._loader)
            return
        # The loader is a plain DataLoader, which has no state to keep. `indices` has the dataset
        # indices of each batch. So a copy of the loader can begin anywhere, and need not load the
        # other ranks' batches at all.
        starts = range(start_batch * self._ranks, len(indices), self._ranks)
        own_indices = [
            self._batch_for_rank(indices[start : start + self._ranks])
            for start in starts
            if start // self._ranks not in self._start.skipped
        ]
        self._batches = iter(loader_like(self._loader, own_indices))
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
        # The state is taken before the read, and stored with a hash of what the read returns. With
        # that hash `_seek_by_state` checks that a loader really continues at this position.
        loader_state = self._loader.state_dict() if self._is_state_due() else None
        next_set = list(itertools.islice(self._batches, self._ranks))
        if loader_state is not None:
            self.state = LoaderState(self._read_count, pack([loader_state, digest_of(next_set)]))
        if not next_set:
            # Drop the iterator, since some loaders misbehave if `next` is called after their end.
            self._batches = iter(())
            return False
        self._uncommitted.append(self._batch_for_rank(next_set))
        self._read_count += 1
        return True

    def _is_state_due(self) -> bool:
        if not self._is_stateful or self._read_count == 0:
            return False
        if self.state is not None and self.state.batches == self._read_count:
            return False
        # Also take a state after the first batch, so that an unserializable state fails early.
        return self._read_count == 1 or self._read_count % self._state_every == 0

    def _batch_for_rank(self, batches: list[Any]) -> Any:
        """Return this rank's batch of a set. In a short last set several ranks get the same."""
        return batches[self._rank % len(batches)]


def digest_of(batches: list[Any]) -> int:
    """Return a hash of the batches, or 0 if they hold objects that `pack` cannot serialize."""
    # A tokenizer's batch is a mapping of its own class.
    batches = [dict(it) if isinstance(it, UserDict) else it for it in batches]
    try:
        return xxhash.xxh3_64_intdigest(pack(batches))
    except ConfigError:
        return 0
