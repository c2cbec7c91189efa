"""Continues a DataLoader within a *wrapper*: a tqdm bar, or a generator that has it as an argument.

The wrapper gets a proxy in place of its loader, so the loader's own reader supplies the batches. A
wrapper is *transparent* as long as it yields exactly those batches, reads them on this thread, and
keeps none of them, as a logger does. Then a seek moves that inner reader, and *replays* the wrapper:
it gets one batch over and over, until its own counters are where they were. Any other wrapper is read forward.
"""

import contextlib
import dis
import functools
import inspect
import io
import logging
import sys
import threading
import types
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec
from torch.utils.data import DataLoader

from everstep.memory.loaders.context import Context
from everstep.memory.loaders.libraries import is_prepared, is_progress_bar
from everstep.memory.loaders.progress import with_progress
from everstep.memory.loaders.reader import PUT_AROUND, LoaderReader
from everstep.memory.loaders.reader_bookmark import END, Leftovers, ReaderBookmark
from everstep.memory.loaders.tracked_loader import TrackedLoader, untracked
from everstep.state.batch_checksum import checksum_of
from everstep.state.inspection.frames import Frame

# A wrapper keeps its batches if the second is still referenced when it yields the one of this index.
# That is unknown up to here, so a replay of these few batches gets the real ones.
KEPT_UNTIL = 4

_CHANGES_BATCHES = ("the wrapper does not yield the loader's own batches one by one", PUT_AROUND)
_REPEATS = (
    "the wrapper reads its loader more than once",
    "Pass the DataLoader itself, as in memory.iter(loader, repeat=True)",
)
_ENDS_EARLY = f"the loader's wrapper ends before the batch of the checkpoint. {PUT_AROUND}"
_NOT_REPLAYED = (
    f"the loader's wrapper drops or keeps batches on the way to the checkpoint. {PUT_AROUND}"
)
_HAS_RAISED = (
    "the loader's wrapper has raised {!r} on the way to the checkpoint, so the rest of the epoch "
    f"is read without it. {PUT_AROUND}"
)


class Held(NamedTuple):
    """The loader within a wrapper, and a function that replaces it there."""

    loader: Any
    replace: Callable[[Any], None]


def held_by(wrapper: Any) -> Held | None:
    """Return the only loader that this wrapper holds, or None. That may be a wrapper too."""
    members = {}
    assign: Callable[[str, Any], None] = functools.partial(setattr, wrapper)
    if is_progress_bar(wrapper):
        members = {"iterable": wrapper.iterable}
    elif inspect.isgenerator(wrapper) and wrapper.gi_frame and not wrapper.gi_suspended:
        frame = Frame(wrapper.gi_frame, depth=0)
        members, assign = frame.arguments(), frame.assign
    names = [name for name, it in members.items() if _is_loader(untracked(it))]
    if len(names) != 1:
        return None
    return Held(untracked(members[names[0]]), functools.partial(assign, names[0]))


def _is_loader(value: Any) -> bool:
    if is_progress_bar(value):
        return held_by(value) is not None
    return issubclass(type(value), DataLoader) or is_prepared(value)


def _assigns_outside(code: types.CodeType) -> bool:
    """Return whether this code assigns anything but its own local variables."""
    return any(
        it.opname in ("STORE_ATTR", "STORE_GLOBAL", "STORE_SUBSCR")
        or (it.opname == "STORE_DEREF" and it.argval in code.co_freevars)
        for it in dis.get_instructions(code)
    )


class _Details(msgspec.Struct, frozen=True, kw_only=True):
    """This is a stored format."""

    # These are the encoded Leftovers of the loader's previous pass.
    leftovers: bytes
    # This is None before the first read, and for a wrapper that is not transparent.
    inner: ReaderBookmark | None


class _Supply:
    """The iterator that the wrapper gets from its proxy.

    It does not refer to the WrapperReader, since a cycle would keep the loader's workers alive.
    """

    def __init__(self, reader: LoaderReader, reader_of: Callable[[Any], LoaderReader]) -> None:
        self.reader = reader
        self._reader_of = reader_of
        self._thread = threading.get_ident()
        self.is_threaded = False
        self.passes = 0
        # The number of batches that the wrapper has asked for, and the latest of them.
        self.count = 0
        self.latest: Any = END
        # A replay lasts until the wrapper asks for the batch of this index.
        self.replay_stop: int | None = None

    def open(self, loader: Any) -> Iterator[Any]:
        """Do as `iter(loader)`."""
        if threading.get_ident() != self._thread:
            # A reader sets the global generators, which only the training thread may do.
            return iter(loader)  # type: ignore[no-any-return]
        self.passes += 1
        if self.passes > 1:
            return _Supply(self._reader_of(loader), self._reader_of).open(loader)
        self.reader.counts_samples = False
        self.reader.open()
        return self

    @property
    def is_repeating(self) -> bool:
        return self.replay_stop is not None and self.replay_stop > KEPT_UNTIL

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        self.is_threaded |= threading.get_ident() != self._thread
        if self.count == self.replay_stop:
            self.replay_stop = None
        self.count += 1
        if not self.is_repeating:
            self.latest = self.reader.read()
        if self.latest is END:
            raise StopIteration
        return self.latest


class WrapperReader(LoaderReader):
    """Reads one pass through a wrapper. `inner` is a reader for the loader within it."""

    def __init__(
        self,
        wrapper: Any,
        context: Context,
        inner: LoaderReader,
        reader_of: Callable[[Any], LoaderReader],
    ) -> None:
        super().__init__(wrapper, context, inner.mode)
        self._inner = inner
        self._supply = _Supply(inner, reader_of)
        self.sources = (*self.sources, *inner.sources)
        # This is to take the place of the wrapper's loader.
        self.proxy = TrackedLoader(inner.loader, self._supply.open)
        self._leftovers = b""
        self._is_transparent = True
        # This has the second batch for a while, beside an object that nothing else refers to.
        self._watched: list[object] = []
        # During a seek, this is where the inner reader is to go.
        self._target: ReaderBookmark | None = None

    @property
    def may_advance_objects(self) -> bool:
        return True

    @property
    def needs_checksum(self) -> bool:
        return self._is_transparent and self._inner.needs_checksum

    @property
    def unwrapped(self) -> LoaderReader:
        return self._inner.unwrapped

    def needs_variables(self, bookmark: ReaderBookmark) -> bool:
        details = bookmark.details_as(_Details)
        if details is None or details.inner is None or not inspect.isgenerator(self.loader):
            return False
        # A generator that counts in the script's variables must begin where the pass has begun.
        return not _assigns_outside(self.loader.gi_code)

    def open(self) -> None:
        self._leftovers = msgspec.msgpack.encode(self._inner.leftovers())
        super().open()

    def warn_if_slow(self) -> None:
        if not self._is_transparent:
            super().warn_if_slow()
        elif self.index:
            self._inner.warn_if_slow()

    def _why_slow(self) -> tuple[str, str] | None:
        if self._is_transparent:
            return None
        return _REPEATS if self._supply.passes > 1 else _CHANGES_BATCHES

    def _next(self) -> Any:
        supply = self._supply
        try:
            batch = super()._next()
        except Exception as error:
            # A replayed logger may lack the meters that the loop had filled, and raise anything.
            if supply.replay_stop is None:
                raise
            self._context.agent.warn(_HAS_RAISED.format(error))
            self._batches = supply
            # The wrapper may have read the batch before it raised.
            batch = supply.latest if supply.count > self.index else next(supply, END)
        is_other = batch is not supply.latest or supply.count != self.index + 1
        if batch is not END and (is_other or supply.is_threaded or self._keeps_batches(batch)):
            self._is_transparent = False
        elif not self.index and checksum_of([batch]) != self._inner.pass_start.first_checksum:
            # The wrapper changes the batches in place.
            self._is_transparent = False
        return batch

    def _keeps_batches(self, batch: object) -> bool:
        """Return whether a generator keeps earlier batches, as `itertools.cycle` does."""
        if self._supply.is_repeating or not inspect.isgenerator(self.loader):
            self._watched = []
        elif self.index == 1:
            self._watched = [batch, object()]
        elif self.index >= KEPT_UNTIL and self._watched:
            references, baseline = map(sys.getrefcount, self._watched)
            self._watched = []
            return references > baseline
        return False

    def _details(self) -> _Details:
        inner = self._inner.bookmark() if self._is_transparent and self.index else None
        return _Details(leftovers=self._leftovers, inner=inner)

    def _seek(self, bookmark: ReaderBookmark) -> None:
        details = bookmark.details_as(_Details) or _Details(leftovers=b"", inner=None)
        self._leftovers = details.leftovers
        if details.leftovers and not self.index:
            self._inner.continue_after(msgspec.msgpack.decode(details.leftovers, type=Leftovers))
        if details.inner is not None and not self._inner.must_convert(details.inner):
            self._target = msgspec.structs.replace(details.inner, checksum=bookmark.checksum)
        super()._seek(bookmark)
        self._target = None

    def _can_replay(self) -> bool:
        """Return whether the wrapper is still transparent. It may skip batches after a restart."""
        if self._target is None:
            return False
        if not self.index:
            self._peek()
        return self._is_transparent

    def _begins_as_before(self, bookmark: ReaderBookmark) -> bool:
        # The inner reader makes its own comparison.
        return self._can_replay() or super()._begins_as_before(bookmark)

    def _read_forward(self, index: int, why: str) -> None:
        if self._target is None or not self._can_replay():
            super()._read_forward(index, why)
            return
        self._supply.replay_stop = index
        if is_repeating := self._supply.is_repeating:
            self._inner.seek(self._target)
        references: list[int] = []
        with _without_output():
            for _ in with_progress(index - self.index, self._context.agent, ""):
                if self.read() is END:
                    raise self._context.ranks.mismatch(_ENDS_EARLY)
                references[1:] = [sys.getrefcount(self._supply.latest)]
        if is_repeating:
            # A wrapper that keeps its batches now has the replayed one in their place.
            if not self._is_transparent or references[-1:] > references[:1]:
                raise self._context.ranks.mismatch(_NOT_REPLAYED)
        elif self._is_transparent and is_prepared(self.unwrapped.loader):
            # accelerate has loaded the next batch already, with other random numbers.
            self._inner.seek(self._target)
        else:
            return
        if self._inner.has_peeked:
            # The generators are past that batch, and must not be set back.
            self._peek()


@contextlib.contextmanager
def _without_output() -> Iterator[None]:
    """Drop what a logger says about the batches of a replay."""
    level = logging.root.manager.disable
    logging.disable(max(level, logging.INFO))
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            yield
    finally:
        logging.disable(level)
