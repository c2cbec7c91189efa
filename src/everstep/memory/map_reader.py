"""Continues a map-style DataLoader at any batch, with the same random augmentations.

The batches come from a copy of the script's loader. Its sampler can skip indices, and its workers
return the states of their random number generators with each batch. Otherwise the copy does exactly
what the original would, and draws the same random numbers.

torch gives batch i to worker i % num_workers. So a pass resumes at a multiple of num_workers, and
loads at most one batch per worker again.
"""

import itertools
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec
from torch.utils.data import DataLoader, get_worker_info

from everstep.memory.agent import Agent
from everstep.memory.objects import Objects
from everstep.memory.random_state import (
    States,
    generators_in,
    get_states,
    global_generators,
    set_states,
)
from everstep.memory.readers import Bookmark, Inputs, LoaderReader
from everstep.recovery.loader_batches import loader_like

PARENT_POLL_S = 1.0


class _Indices:
    """The sampler of the copy. It yields what the script's sampler does, after skipping some."""

    def __init__(self, sampler: Iterable[Any]) -> None:
        self._sampler = sampler
        self._remaining: Iterator[Any] = iter(())
        self.to_skip = 0
        self.is_paused = False

    def __iter__(self) -> Iterator[Any]:
        self._remaining = iter(self._sampler)
        return self

    def __next__(self) -> Any:
        if self.is_paused:
            raise StopIteration
        self.skip()
        return next(self._remaining)

    def skip(self) -> None:
        count, self.to_skip = self.to_skip, 0
        for _ in itertools.islice(self._remaining, count):
            pass


class _WorkerHooks:
    """Runs in each worker, around the script's `worker_init_fn` and `collate_fn`."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._init: Callable[[int], None] | None = loader.worker_init_fn
        self._collate = loader.collate_fn
        self._generators: dict[str, Any] = {}
        # The encoded states of each worker's generators, after the last batch that it has returned.
        self.states = [b""] * loader.num_workers

    def init(self, worker: int) -> None:
        threading.Thread(target=_exit_with, args=(os.getppid(),), daemon=True).start()
        if self._init is not None:
            self._init(worker)
        info = get_worker_info()
        assert info is not None
        own = generators_in(dataset=info.dataset, collate=self._collate)
        self._generators = global_generators() | own
        if self.states[worker]:
            set_states(self._generators, msgspec.msgpack.decode(self.states[worker], type=States))

    def collate(self, samples: Any) -> tuple[Any, bytes]:
        batch = self._collate(samples)
        return batch, msgspec.msgpack.encode(get_states(self._generators))


def _exit_with(parent: int) -> None:
    """End this worker when its rank has died.

    torch does that too, but first flushes the worker's pipe, which the generators' states may have
    filled. The worker would then keep the rank's sockets open, and hide the death from `mp.spawn`.
    """
    while os.getppid() == parent:
        time.sleep(PARENT_POLL_S)
    os._exit(1)


class LoaderCopy:
    """The copy of a loader. With persistent workers, one copy serves all epochs."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        has_batches = loader.batch_sampler is not None
        sampler: Any = loader.batch_sampler if has_batches else loader.sampler
        self.indices = _Indices(sampler)
        self.hooks = _WorkerHooks(loader)
        changes = {"worker_init_fn": self.hooks.init, "collate_fn": self.hooks.collate}
        self._loader = loader_like(loader, self.indices, **(changes if loader.num_workers else {}))
        self._batches: Iterator[Any] = iter(())
        self._count = 0
        # These are `hooks.states` as of the latest multiple of num_workers.
        self.aligned_states: list[bytes] = []
        # The workers were started in this pass, and have their seeds from it.
        self.first_opening: Inputs | None = None

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        workers = self._loader.num_workers
        if not workers:
            return next(self._batches)
        batch, self.hooks.states[self._count % workers] = next(self._batches)
        self._count += 1
        if self._count % workers == 0:
            self.aligned_states = list(self.hooks.states)
        return batch

    def start_workers(self) -> None:
        """Start persistent workers, and give them nothing to load."""
        self.indices.is_paused = True
        iter(self._loader)

    def open(self, skipped: int) -> None:
        # If the script has left the previous pass early, persistent workers have loaded further
        # batches, and have drawn random numbers for them.
        self.indices.is_paused = True
        for _ in self:
            pass
        self.indices.is_paused = False
        self.indices.to_skip = skipped
        self._count = 0
        self.aligned_states = list(self.hooks.states)
        self._batches = iter(self._loader)
        # Without workers, the loader has not asked for an index yet.
        self.indices.skip()


class _Workers(msgspec.Struct, frozen=True):
    states: list[bytes]
    # This is set if the workers persist from an earlier pass.
    first_opening: Inputs | None


class MapReader(LoaderReader):
    """Reads one pass through the copy of a loader."""

    def __init__(self, loader: Any, objects: Objects, agent: Agent, copy: LoaderCopy) -> None:
        super().__init__(loader, objects, agent)
        self._batches = self._copy = copy
        self._first_opening = copy.first_opening

    def open(self) -> None:
        self._opening = self._inputs()
        self._copy.first_opening = self._first_opening or self._opening
        self._copy.open(skipped=0)

    def resume(self, bookmark: Bookmark) -> Any:
        workers = msgspec.msgpack.decode(bookmark.details, type=_Workers)
        self._copy.hooks.states = workers.states
        self._first_opening = workers.first_opening
        self._copy.first_opening = workers.first_opening or bookmark.opening
        if workers.first_opening is not None:
            self._restore_opening(workers.first_opening)
            self._copy.start_workers()
        self._restore_opening(bookmark.opening)
        loaded_again = bookmark.index % (self._loader.num_workers or 1)
        self._copy.open(skipped=bookmark.index - loaded_again)
        self._discard(loaded_again)
        return self._read_at(bookmark)

    def _details(self) -> bytes:
        return msgspec.msgpack.encode(_Workers(self._copy.aligned_states, self._first_opening))
