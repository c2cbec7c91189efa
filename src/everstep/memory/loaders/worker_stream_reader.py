"""Continues a DataLoader whose workers read a shuffled Hugging Face stream.

Each worker has its own copy of the stream. The reader iterates over a copy of the loader, whose
workers return their stream's state with each batch.

torch asks the workers in turn, and a new loader begins with worker 0. A *round* is one turn of all
workers that still have rows. So a bookmark has the states from the start of its round, and a seek
reads that round again up to the bookmark.
"""

import copy
import dataclasses
import json
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any

import msgspec
from torch.utils.data import DataLoader, get_worker_info

from everstep.memory.loaders.context import Context, Seek
from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.reader_bookmark import END, Leftovers, ReaderBookmark
from everstep.memory.loaders.stream_advice import why_incomplete
from everstep.state.batch_checksum import UNKNOWN
from everstep.torch_private.stateful_loader import has_begun_a_pass

_CANNOT_HASH = (
    "the stream's state cannot be verified with batches that cannot be hashed",
    'Pass seek="state" to trust it',
)


class _Round(msgspec.Struct, frozen=True, kw_only=True):
    """The start of a round. This is a stored format."""

    # This is the index of its first batch.
    first: int
    # These are the states of the workers' streams as JSON, or "" before a worker's first batch.
    stream_states: list[str]
    # The states restore the shuffle buffers.
    has_buffers: bool = False


@dataclasses.dataclass(frozen=True)
class _WorkerHooks:
    """Runs in each worker, around the script's `worker_init_fn` and `collate_fn`."""

    own_init: Callable[[int], None] | None
    own_collate: Callable[[Any], Any]
    states: list[str]

    def init(self, worker: int) -> None:
        if self.own_init is not None:
            self.own_init(worker)
        if self.states[worker]:
            _worker().dataset.load_state_dict(json.loads(self.states[worker]))

    def collate(self, samples: Any) -> tuple[Any, int, str]:
        worker = _worker()
        return self.own_collate(samples), worker.id, json.dumps(worker.dataset.state_dict())


@dataclasses.dataclass
class ReportingLoader:
    """The copy of a loader. With persistent workers, one copy serves all passes."""

    loader: DataLoader[Any]
    # The script's loader would have its persistent workers by now. Those of the copy may not have
    # started yet, since a resumed pass uses others.
    has_begun: bool = False


class WorkerStreamReader(LoaderReader):
    """Reads one pass through a plain DataLoader with workers, whose stream's buffers are followed."""

    def __init__(
        self,
        loader: Any,
        context: Context,
        mode: Seek,
        persistent: MutableMapping[Any, ReportingLoader],
    ) -> None:
        """`persistent` keeps the copies that have persistent workers, by loader."""
        super().__init__(loader, context, mode)
        self._at_start = _Round(first=0, stream_states=[""] * loader.num_workers)
        self._copy = persistent.get(loader) or ReportingLoader(self._copied(self._at_start))
        if loader.persistent_workers:
            persistent[loader] = self._copy
        self._begin_round(self._at_start)

    @property
    def needs_checksum(self) -> bool:
        return self.mode is Seek.AUTO and self._why_slow() is None

    def leftovers(self) -> Leftovers:
        leftovers = self.parts.leftovers()
        leftovers.has_iterator = self._copy.has_begun
        return leftovers

    def continue_after(self, leftovers: Leftovers) -> None:
        self._copy.has_begun |= leftovers.has_iterator and self.loader.persistent_workers
        self.parts.set_leftovers(leftovers)

    def _copied(self, start: _Round) -> DataLoader[Any]:
        loader: DataLoader[Any] = copy.copy(self.loader)
        hooks = _WorkerHooks(loader.worker_init_fn, loader.collate_fn, start.stream_states)
        loader.worker_init_fn, loader.collate_fn = hooks.init, hooks.collate
        return loader

    def _begin_round(self, start: _Round) -> None:
        self._round = start
        self._states = list(start.stream_states)
        self._last_worker = -1

    def _iterate(self) -> Iterator[Any]:
        loader = self._copy.loader
        if self._copy.has_begun and not has_begun_a_pass(loader):
            # Only the pass that starts persistent workers draws a seed for them.
            with self.parts.preserved():
                iter(loader)
        self._copy.has_begun = loader.persistent_workers
        self._begin_round(self._at_start)
        return iter(loader)

    def _next(self) -> Any:
        if (item := super()._next()) is END:
            return END
        batch, worker, state = item
        if worker <= self._last_worker:
            self._round = _Round(first=self.index, stream_states=list(self._states))
        self._states[worker] = state
        self._last_worker = worker
        return batch

    def _details(self) -> _Round:
        has_buffers = why_incomplete(self.loader.dataset) is None
        return msgspec.structs.replace(self._round, has_buffers=has_buffers)

    def _why_slow(self) -> tuple[str, str] | None:
        if self.mode is Seek.STATE:
            return None
        is_unhashable = self.index and self._pass.first_checksum == UNKNOWN
        return why_incomplete(self.loader.dataset) or (_CANNOT_HASH if is_unhashable else None)

    def _seek(self, bookmark: ReaderBookmark) -> None:
        """Load the states if they lead to the bookmark's batch, and else read up to it."""
        start = bookmark.details_as(_Round)
        if start and start.first and len(start.stream_states) == self.loader.num_workers:
            if self.mode is Seek.STATE:
                self._load(start, bookmark)
                return
            if start.has_buffers and bookmark.checksum != UNKNOWN:
                self._load(start, bookmark)
                if self._is_at(bookmark):
                    return
                self._close()
        super()._seek(bookmark)

    def _load(self, start: _Round, bookmark: ReaderBookmark) -> None:
        self._close()
        self.parts.set(bookmark.opening)
        # These workers end with the pass. Persistent ones would load the states in each pass.
        self._batches = iter(self._copied(start))
        self._copy.has_begun = self.loader.persistent_workers
        self._begin_round(start)
        self.index = start.first
        self._read_forward(bookmark.index, "")
        self.parts.set(bookmark.current)


def _worker() -> Any:
    worker = get_worker_info()
    assert worker is not None
    return worker
