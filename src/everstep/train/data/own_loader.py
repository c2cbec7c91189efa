"""Reads the script's own loader for `manager.enumerate()`, from any batch on.

There are three ways to get to a batch. The first that the loader supports is used:

1. Draw only the indices of the earlier batches from a DataLoader's sampler.
2. Load the loader's `state_dict()`, and read on from there. Each rank has a state of its own, which
   must outlive its node. So the groups share theirs from time to time.
3. Read from the beginning, and drop the batches.
"""

import collections
import itertools
import logging
from collections.abc import Iterable, Iterator, Sized
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from everstep.engine.batch_loop import END, STATE_EVERY_BATCHES
from everstep.engine.evaluation.loader_batches import loader_like
from everstep.engine.loop.place import LoaderState
from everstep.errors import ConfigError
from everstep.recovery.packing import pack, unpack

_UNSENDABLE = (
    "the loader's state_dict() cannot be sent, so a group that returns reads its epoch from the "
    "beginning: %s"
)

log = logging.getLogger("everstep")


class OwnLoader:
    """One pass through a loader. The protocol `Reader` in engine/batch_loop.py has the methods."""

    def __init__(self, iterable: Iterable[Any]) -> None:
        self._iterable = iterable
        # A tqdm bar yields what its `iterable` does.
        is_bar = type(iterable).__module__.startswith("tqdm") and hasattr(iterable, "iterable")
        given: Any = iterable
        self._bar = given if is_bar else None
        self._loader = given.iterable if is_bar else given
        self.is_stateful = hasattr(self._loader, "state_dict")
        self.is_stateful &= hasattr(self._loader, "load_state_dict")
        self._has_indices = _has_indices(self._loader, is_stateful=self.is_stateful)
        self.is_stateful &= not self._has_indices
        self.is_slow = not self._has_indices and not self.is_stateful
        self.length = length_of(self._loader)
        self._batches: Iterator[Any] | None = None
        self._position = 0
        self._state = (0, b"")

    def seek(self, batch: int, state: LoaderState | None = None) -> None:
        if self._batches is None:
            self._open_near(batch, state)
        assert self._batches is not None
        _drop(self._batches, batch - self._position)
        self._position = batch

    def _open_near(self, batch: int, state: LoaderState | None) -> None:
        loader = self._loader
        if self._has_indices:
            is_batched = loader.batch_sampler is not None
            indices = iter(loader.batch_sampler if is_batched else loader.sampler)
            _drop(indices, batch)
            loader = loader_like(loader, indices)
            self._position = batch
        elif self.is_stateful and state is not None:
            loader.load_state_dict(unpack(state.content))
            self._position = state.batch
        if self._bar is not None:
            self._bar.iterable = loader
            self._bar.update(self._position)
        self._batches = iter(loader if self._bar is None else self._bar)

    def next(self) -> Any:
        if self._batches is None:
            self._batches = iter(self._iterable)
        position = self._position
        if self.is_stateful and position and position % STATE_EVERY_BATCHES == 0:
            self._take_state()
        self._position += 1
        return next(self._batches, END)

    def _take_state(self) -> None:
        try:
            self._state = (self._position, pack(self._loader.state_dict()))
        except ConfigError as error:
            if self._position == STATE_EVERY_BATCHES:
                log.warning(_UNSENDABLE, error)

    def latest_state(self) -> tuple[int, bytes]:
        return self._state


def length_of(iterable: object) -> int:
    """Return `len(iterable)`, or 0 if it has none."""
    try:
        return len(iterable) if isinstance(iterable, Sized) else 0
    except TypeError:
        # A DataLoader has `__len__` even if its dataset has not.
        return 0


def _has_indices(loader: object, *, is_stateful: bool) -> bool:
    """Return whether the loader's sampler tells which samples each batch has."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    if not is_stateful:
        # A subclass may change the batches, or their order.
        return type(loader).__iter__ is DataLoader.__iter__
    # Any other sampler may have an order that only its state gives again.
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    is_torchdatas = type(loader).__module__.startswith("torchdata")
    return is_torchdatas and (
        isinstance(sampler, SequentialSampler) or hasattr(sampler, "set_epoch")
    )


def _drop(items: Iterator[Any], count: int) -> None:
    collections.deque(itertools.islice(items, count), maxlen=0)
