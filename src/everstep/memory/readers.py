"""Reads the items of a loop, and continues at a bookmark after a restart.

Inputs a loader draws its seeds and its order from random number generators. So a reader notes
their states when it opens the loader, and sets them before it opens the loader again.
"""

import itertools
from collections.abc import Iterator
from typing import Any

import msgspec

from everstep.core.memory.messages import Log
from everstep.errors import ConfigError
from everstep.memory.agent import Agent
from everstep.memory.objects import Objects
from everstep.memory.random_state import States, generators_in, get_states, set_states
from everstep.recovery.batch_checksum import UNKNOWN, checksum_of
from everstep.recovery.packing import pack, unpack
from everstep.recovery.seeker import is_stateful

# A reader returns this after its last item.
END: Any = object()


class Inputs(msgspec.Struct, frozen=True):
    """The state on which a loader's batches depend, at the start of a pass or within it."""

    generators: States = {}
    # The packed states of the sampler, dataset and collate_fn that are among the script's objects.
    sources: list[bytes] = []


class Bookmark(msgspec.Struct, kw_only=True):
    """A reader's position, just before it reads an item."""

    # This is the next number of a range, or the count of batches that were read.
    index: int
    # The end of a range. A loader has None.
    stop: int | None = None
    # The argument of `enumerate()`. A script that has also resumed by itself may pass another.
    start: int = 0
    opening: Inputs = Inputs()
    current: Inputs = Inputs()
    # This is for a subclass of LoaderReader.
    details: bytes = b""
    # The checksum of the batch that was read next.
    checksum: int = UNKNOWN


class RangeReader:
    """Reads the numbers of `memory.steps()`."""

    sources: tuple[object, ...] = ()

    def __init__(self, numbers: range) -> None:
        self.stop = numbers.stop
        self.index = numbers.start

    def open(self) -> None: ...

    def read(self) -> Any:
        self.index += 1
        return self.index - 1 if self.index <= self.stop else END

    def bookmark(self) -> Bookmark:
        return Bookmark(index=self.index, stop=self.stop)

    def resume(self, bookmark: Bookmark) -> Any:
        self.index = bookmark.index
        return self.read()


class LoaderReader:
    """Reads one pass through any iterable. To resume, it reads and discards the earlier batches."""

    stop = None

    def __init__(self, loader: Any, objects: Objects, agent: Agent) -> None:
        self._loader = loader
        self._objects = objects
        self._agent = agent
        batch_sampler = getattr(loader, "batch_sampler", None)
        parts = [getattr(loader, name, None) for name in ("sampler", "dataset", "collate_fn")]
        parts += [batch_sampler, getattr(batch_sampler, "sampler", None)]
        self._given_parts = [
            it
            for it in objects.by_name.values()
            if is_stateful(it) and any(it is part for part in parts)
        ]
        # The reader restores these objects, so nothing else may.
        self.sources = (loader, *self._given_parts)
        self._own_generators = generators_in(loader=loader)
        self._opening = Inputs()
        self._batches: Iterator[Any] = iter(())
        self.index = 0
        self.start = 0

    def open(self) -> None:
        self._opening = self._inputs()
        self._batches = iter(self._loader)

    def read(self) -> Any:
        self.index += 1
        return next(self._batches, END)

    def bookmark(self) -> Bookmark:
        return Bookmark(
            index=self.index,
            start=self.start,
            opening=self._opening,
            current=self._inputs(),
            details=self._details(),
        )

    def resume(self, bookmark: Bookmark) -> Any:
        """Open the loader at the bookmark, and return the batch there, or END."""
        self._restore_opening(bookmark.opening)
        self._batches = iter(self._loader)
        why = "the loader is not a map-style DataLoader, and has no state_dict() of plain data"
        self._read_forward(bookmark.index, why)
        return self._read_at(bookmark)

    def _details(self) -> bytes:
        return b""

    def _generators(self) -> dict[str, Any]:
        return self._objects.generators() | self._own_generators

    def _inputs(self) -> Inputs:
        states = [pack(part.state_dict()) for part in self._given_parts]
        return Inputs(get_states(self._generators()), states)

    def _set_inputs(self, inputs: Inputs) -> None:
        for part, state in zip(self._given_parts, inputs.sources, strict=True):
            # Some samplers apply a loaded state to their next pass, so none is loaded needlessly.
            if pack(part.state_dict()) != state:
                part.load_state_dict(unpack(state))
        set_states(self._generators(), inputs.generators)

    def _restore_opening(self, opening: Inputs) -> None:
        self._opening = opening
        self._set_inputs(opening)

    def _read_forward(self, count: int, why: str) -> None:
        if count:
            self._agent.tell(Log(f"reading the epoch again up to the checkpoint, since {why}"))
            self._discard(count)

    def _discard(self, count: int) -> None:
        for _ in itertools.islice(self._batches, count):
            pass

    def _read_at(self, bookmark: Bookmark) -> Any:
        self._set_inputs(bookmark.current)
        self.start = bookmark.start
        self.index = bookmark.index + 1
        return next(self._batches, END)


class _LoaderStates(msgspec.Struct, frozen=True):
    current: bytes
    at_start: bytes
    first_checksum: int


class StatefulReader(LoaderReader):
    """Resumes from the loader's `state_dict()`, if that leads to the right batch.

    A state may lack a shuffle buffer or the workers' generators. Then the loader is read forward.
    """

    _at_start = b""
    _first_checksum = UNKNOWN

    def open(self) -> None:
        super().open()
        self._at_start = self._state()

    def read(self) -> Any:
        batch = super().read()
        if self.index == 1:
            self._first_checksum = checksum_of([batch])
        return batch

    def resume(self, bookmark: Bookmark) -> Any:
        states = msgspec.msgpack.decode(bookmark.details, type=_LoaderStates)
        self._at_start = states.at_start
        self._first_checksum = states.first_checksum if bookmark.index else bookmark.checksum
        if not states.current or not states.at_start:
            return super().resume(bookmark)
        self._load(states.current, bookmark)
        batch = self._read_at(bookmark)
        # A worker's first batch is right even if the state lacks the workers' generators.
        is_conclusive = bookmark.index >= getattr(self._loader, "num_workers", 0)
        is_verified = is_conclusive and checksum_of([batch]) == bookmark.checksum != UNKNOWN
        if not bookmark.index or is_verified:
            return batch

        self._load(states.at_start, bookmark)
        if checksum_of([next(self._batches, END)]) == states.first_checksum:
            why = "the loader's state_dict() has not been verified to restore the position"
            self._read_forward(bookmark.index - 1, why)
        else:
            # The loader never repeats its batches, so reading it again would not help.
            self._load(states.current, bookmark)
        return self._read_at(bookmark)

    def _details(self) -> bytes:
        current = self._state()
        return msgspec.msgpack.encode(_LoaderStates(current, self._at_start, self._first_checksum))

    def _state(self) -> bytes:
        """Return the loader's packed state, or no bytes if it holds objects that need pickle."""
        try:
            return pack(self._loader.state_dict())
        except ConfigError:
            return b""

    def _load(self, state: bytes, bookmark: Bookmark) -> None:
        self._batches = iter(())
        self._restore_opening(bookmark.opening)
        self._loader.load_state_dict(unpack(state))
        self._batches = iter(self._loader)
