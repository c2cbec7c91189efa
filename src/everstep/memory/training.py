"""Follows the script's loops, and saves or restores the state between two iterations.

A *step* is an iteration in which an optimizer steps. A save comes at the start of the iteration
that follows a step, after its batch was read. So a resumed loop runs at least once.

A resume within `epochs()` loads the state twice. The first load serves the script's code at the
start of the epoch, which runs again. The second, in the inner loop, undoes what that code has done.
"""

import weakref
from collections.abc import Iterator
from typing import Any

import msgspec

from everstep.collectives.torch_private.loaders import is_plain_map_loader
from everstep.inspection.script_variables import integer_variables
from everstep.memory.map_reader import LoaderCopy, MapReader
from everstep.memory.random_state import States, get_states, set_states
from everstep.memory.readers import END, Bookmark, LoaderReader, RangeReader, StatefulReader
from everstep.memory.session import OTHER_LOOPS, Session
from everstep.memory.step_check import Integers
from everstep.recovery.batch_checksum import UNKNOWN, checksum_of
from everstep.recovery.packing import pack, unpack
from everstep.recovery.seeker import is_stateful

# A loop that has run this often without a step is reported.
ITERATIONS_WITHOUT_STEP = 1000

_NO_STEPS = (
    "no in-memory checkpoint was saved so far, since the loop has not called step() of a "
    "torch.optim.Optimizer. Pass the optimizer that it uses to es.MemoryCheckpointer"
)
_SECOND_LOOP = (
    "a loop begins after its epoch's first optimizer step, so no in-memory checkpoint is saved "
    "within it, and a failure repeats all of it"
)

Reader = RangeReader | LoaderReader


class _Epoch(msgspec.Struct, kw_only=True):
    number: int
    stop: int
    # The script's code at the start of the epoch has seen these values.
    generators: States
    scalars: bytes
    first_step: int
    # This many inner loops have begun.
    loops: int = 0


class _Position(msgspec.Struct, frozen=True, kw_only=True):
    """Where the loops are. This is a stored format."""

    epoch: _Epoch | None
    # This is None at the start of an epoch.
    bookmark: Bookmark | None


class Training:
    """One outermost loop of the script, with the loops within it. The session has begun."""

    def __init__(self, session: Session, module: str) -> None:
        self._session = session
        self._objects = session.objects
        self._agent = session.agent
        self._persistent: weakref.WeakKeyDictionary[Any, LoaderCopy] = weakref.WeakKeyDictionary()
        # The name of the script's module that has the current loop.
        self._module = module
        self._iterations = 0
        self._epoch: _Epoch | None = None
        # The number of the inner loop that has made the first step of the latest epoch, or None.
        self._training_loop: int | None = None
        # An inner loop is running, so loops within it only count.
        self.is_in_iteration = False
        # This is the checkpoint's position, until the script has reached it.
        self._target: _Position | None = None

    def start(self) -> None:
        self._session.integers = self._integers
        if (position := self._session.position) is not None:
            try:
                self._target = msgspec.msgpack.decode(position, type=_Position)
            except msgspec.DecodeError:
                raise self._session.mismatch(OTHER_LOOPS) from None

    def finish(self, *, has_run_out: bool) -> None:
        self._session.finish()
        self._session.integers = dict
        self._persistent.clear()
        if has_run_out and self._iterations and not self._session.step:
            self._agent.warn(_NO_STEPS)

    # ---- the loops

    def epochs(self, numbers: range) -> Iterator[int]:
        if self._target is not None:
            epoch = self._target.epoch
            if epoch is None or not self._may_stop_at(numbers.stop, epoch.stop, epoch.number):
                raise self._session.mismatch(OTHER_LOOPS)
            numbers = range(epoch.number, numbers.stop)
        for number in numbers:
            if self._target is not None:
                self._resume_epoch(self._target, numbers.stop)
            else:
                self._begin_epoch(number, numbers.stop)
                # An inner loop is the better place, since it knows the loader.
                if self._training_loop is None and self._session.is_due():
                    self._save(None, None)
            yield number
            if self._target is not None:
                raise self._session.mismatch(OTHER_LOOPS)
            self.is_in_iteration = False
            self._session.end_step()
        self._begin_epoch(numbers.stop, numbers.stop)
        self._session.save_final(self._position(None))

    def steps(self, numbers: range, module: str) -> Iterator[int]:
        return self._iterate(RangeReader(numbers), module)

    def batches(self, loader: Any, start: int, module: str) -> Iterator[tuple[int, Any]]:
        reader = self._reader_of(loader)
        reader.start = start
        for batch in self._iterate(reader, module):
            yield reader.start + reader.index - 1, batch

    def _reader_of(self, loader: Any) -> LoaderReader:
        if is_stateful(loader):
            return StatefulReader(loader, self._objects, self._agent)
        if not is_plain_map_loader(loader):
            return LoaderReader(loader, self._objects, self._agent)
        copy = self._persistent.get(loader) or LoaderCopy(loader)
        if loader.persistent_workers:
            self._persistent[loader] = copy
        return MapReader(loader, self._objects, self._agent, copy)

    def _begin_epoch(self, number: int, stop: int) -> None:
        self._epoch = _Epoch(
            number=number,
            stop=stop,
            generators=get_states(self._objects.generators()),
            scalars=pack(self._objects.scalars()),
            first_step=self._session.step,
        )

    def _iterate(self, reader: Reader, module: str) -> Iterator[Any]:
        session = self._session
        session.end_step()
        self._module = module
        number = 0
        if self._epoch is not None:
            number = self._epoch.loops = self._epoch.loops + 1
        # A resume runs the epoch's earlier loops again, so those must not have made a step.
        may_save = self._target is not None or self._steps_in_epoch() == 0
        if self._target is not None and number == _loop_of(self._target):
            item = self._resume_loop(reader, self._target)
        elif self._target is not None and self._epoch is None:
            raise session.mismatch(OTHER_LOOPS)
        else:
            reader.open()
            item = self._read(reader, may_save=may_save and number == self._training_loop)
        if may_save:
            self._training_loop = None
        first_step = session.step
        try:
            while item is not END:
                self._begin_iteration()
                yield item
                if session.end_step() and session.step == first_step + 1:
                    if may_save:
                        self._training_loop = number
                    else:
                        self._agent.warn(_SECOND_LOOP)
                item = self._read(reader, may_save=may_save)
        finally:
            self.is_in_iteration = False
        if self._epoch is None:
            # Only a range can be extended, so the end of a loader needs no bookmark.
            end = None if reader.stop is None else Bookmark(index=reader.stop, stop=reader.stop)
            session.save_final(self._position(end), reader.sources)

    def _read(self, reader: Reader, *, may_save: bool) -> Any:
        """Return the next item, after saving if that is due."""
        if not may_save or not self._session.is_due():
            return reader.read()
        bookmark = reader.bookmark()
        item = reader.read()
        if item is not END:
            self._save(reader, bookmark, item)
        return item

    def _begin_iteration(self) -> None:
        self.is_in_iteration = True
        self._session.begin_iteration()
        self._iterations += 1
        if self._iterations == ITERATIONS_WITHOUT_STEP and not self._session.step:
            self._agent.warn(_NO_STEPS)

    def _steps_in_epoch(self) -> int:
        return self._session.step - (self._epoch.first_step if self._epoch is not None else 0)

    def _integers(self) -> Integers:
        variables = integer_variables(self._module).items()
        return {name: value for name, value in variables if value.bit_length() < 64}

    # ---- saving

    def _position(self, bookmark: Bookmark | None) -> bytes:
        return msgspec.msgpack.encode(_Position(epoch=self._epoch, bookmark=bookmark))

    def _save(self, reader: Reader | None, bookmark: Bookmark | None, item: object = None) -> None:
        checksum = _checksum(reader, item)
        if bookmark is not None:
            bookmark.checksum = checksum
        sources = reader.sources if reader else ()
        self._session.save(self._position(bookmark), sources, checksum, self._steps_in_epoch())

    # ---- resuming

    def _may_stop_at(self, stop: int | None, saved_stop: int | None, number: int) -> bool:
        """Return whether a loop fits the checkpoint. The next job may change its length."""
        if stop is None or saved_stop is None or not self._session.options.directory:
            return stop == saved_stop
        return stop > number

    def _resume_epoch(self, target: _Position, stop: int) -> None:
        assert target.epoch is not None
        self._epoch = msgspec.structs.replace(target.epoch, stop=stop, loops=0)
        if target.bookmark is None:
            self._target = None
            self._session.resume()
            return
        self._session.load()
        self._objects.set_scalars(unpack(target.epoch.scalars))
        set_states(self._objects.generators(), target.epoch.generators)

    def _resume_loop(self, reader: Reader, target: _Position) -> Any:
        bookmark = target.bookmark
        if bookmark is None or not self._may_stop_at(reader.stop, bookmark.stop, bookmark.index):
            raise self._session.mismatch(OTHER_LOOPS)
        if self._epoch is None and isinstance(reader, LoaderReader):
            # The batches may depend on the script's objects.
            self._session.load(reader.sources)
        item = reader.resume(bookmark)
        if item is END:
            raise self._session.mismatch("the loader ends before the batch of the checkpoint")
        self._target = None
        self._session.resume(reader.sources, _checksum(reader, item))
        return item


def _checksum(reader: Reader | None, item: object) -> int:
    return checksum_of([item]) if isinstance(reader, LoaderReader) else UNKNOWN


def _loop_of(position: _Position) -> int:
    """Return the number of the position's loop within its epoch, or 0 outside of `epochs()`."""
    return position.epoch.loops if position.epoch is not None else 0
