"""Follows the script's loops, and saves or restores the state between two iterations.

A *step* is an iteration in which an optimizer steps. A save comes at the start of the iteration
that follows a step, after its batch was read. So a resumed loop runs at least once.

A resume within `epochs()` loads the state twice. The first load serves the script's code at the
start of the epoch, which runs again. The second, in the inner loop, undoes what that code has done.
"""

import dataclasses
import os
import time
import weakref
from collections.abc import Iterator
from typing import Any

import msgspec
from torch.optim import Optimizer

from everstep.collectives.torch_private.loaders import is_plain_map_loader
from everstep.core.memory.messages import Part
from everstep.errors import ConfigError, RecoveryFailed
from everstep.inspection.saved_values import SavedValues
from everstep.inspection.script_variables import integer_variables
from everstep.memory.agent import Agent
from everstep.memory.forgotten import ForgottenState
from everstep.memory.map_reader import LoaderCopy, MapReader
from everstep.memory.objects import Objects
from everstep.memory.optimizer_steps import OptimizerSteps
from everstep.memory.random_state import States, get_states, set_states
from everstep.memory.readers import END, Bookmark, LoaderReader, RangeReader, StatefulReader
from everstep.memory.saver import Saver
from everstep.memory.state_files import read_position, read_state
from everstep.memory.step_check import FirstExecution, Integers, Repetition
from everstep.recovery.batch_checksum import checksum_of
from everstep.recovery.packing import pack, unpack
from everstep.recovery.seeker import is_stateful

# A loop that has run this often without a step is reported.
ITERATIONS_WITHOUT_STEP = 1000
# This is the key of the unused gradients in the state. No object has this name.
_GRADIENTS = ""

_OTHER_LOOPS = (
    "the script's loops differ from those in which the in-memory checkpoint was saved. After a "
    "restart, only the start of memory.epochs() or memory.steps() may change"
)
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
    """What a checkpoint has besides the objects."""

    step: int
    epoch: _Epoch | None
    # This is None at the start of an epoch.
    bookmark: Bookmark | None
    generators: States
    integers: Integers


@dataclasses.dataclass(frozen=True, kw_only=True)
class Session:
    """What a rank has once it has met the others."""

    agent: Agent
    saver: Saver
    rank: int
    # The parts to resume from, if any: the rank's own, and then the slices.
    parts: list[Part]
    # The agent reads the number of completed steps from this file.
    step_file: int


class Training:
    """One outermost loop of the script, with the loops within it."""

    def __init__(self, objects: Objects, session: Session, module: str) -> None:
        self._objects = objects
        self._session = session
        self._agent = session.agent
        self.saver = session.saver
        self.optimizers = OptimizerSteps(objects.by_name)
        self._forgotten = ForgottenState(objects)
        self._persistent: weakref.WeakKeyDictionary[Any, LoaderCopy] = weakref.WeakKeyDictionary()
        # The name of the script's module that has the current loop.
        self._module = module
        self._step = 0
        self._iterations = 0
        self._follows_step = False
        self._has_saved = False
        self._epoch: _Epoch | None = None
        # The number of the inner loop that has made the first step of the latest epoch, or None.
        self._training_loop: int | None = None
        # An inner loop is running, so loops within it only count.
        self.is_in_iteration = False
        # This is the checkpoint's position, until the script has reached it.
        self._target: _Position | None = None
        self._check: FirstExecution | Repetition | None = None
        # `state_dict()` may step an optimizer, in order to initialize it.
        self._is_reading_state = False

    def start(self) -> None:
        if self._session.parts:
            with self._agent.open(self._session.parts[0]) as file:
                self._target = msgspec.msgpack.decode(read_position(file.map()), type=_Position)

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        followed = self.optimizers.followed(optimizer)
        if self._is_reading_state or followed is None:
            return
        if self._target is not None:
            raise RecoveryFailed(_OTHER_LOOPS)
        is_first = not self.optimizers.stepped
        self.optimizers.note_step(followed)
        if is_first:
            os.pwrite(self._session.step_file, (self._step + 1).to_bytes(8, "little"), 0)
            if self._check is not None:
                self._check.note_optimizer_step(self.optimizers.learning_rates())

    def finish(self, *, has_run_out: bool) -> None:
        """Stop saving. The checkpoint stays, since the code after the loop may fail too."""
        self._end_check()
        self.saver.stop()
        self.saver.wait_for_report()
        self._persistent.clear()
        os.close(self._session.step_file)
        if has_run_out and self._iterations and not self._step:
            self._agent.warn(_NO_STEPS)

    # ---- the loops

    def epochs(self, numbers: range) -> Iterator[int]:
        if self._target is not None:
            if self._target.epoch is None or self._target.epoch.stop != numbers.stop:
                raise RecoveryFailed(_OTHER_LOOPS)
            numbers = range(self._target.epoch.number, numbers.stop)
        for number in numbers:
            if self._target is not None:
                self._resume_epoch(self._target)
            else:
                self._begin_epoch(number, numbers.stop)
            yield number
            if self._target is not None:
                raise RecoveryFailed(_OTHER_LOOPS)
            self.is_in_iteration = False
            self._count_step()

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
            first_step=self._step,
        )
        # An inner loop is the better place, since it knows the loader.
        if self._training_loop is None and self._is_due():
            self._save(None, None)

    def _iterate(self, reader: Reader, module: str) -> Iterator[Any]:
        self._count_step()
        self._module = module
        number = 0
        if self._epoch is not None:
            number = self._epoch.loops = self._epoch.loops + 1
        # A resume runs the epoch's earlier loops again, so those must not have made a step.
        may_save = self._steps_in_epoch() == 0
        if self._target is not None and number == _loop_of(self._target):
            item = self._resume_loop(reader, self._target)
        else:
            reader.open()
            item = self._read(reader, may_save=may_save and number == self._training_loop)
        if may_save:
            self._training_loop = None
        first_step = self._step
        try:
            while item is not END:
                self._begin_iteration()
                yield item
                if self._count_step() and self._step == first_step + 1:
                    if may_save:
                        self._training_loop = number
                    else:
                        self._agent.warn(_SECOND_LOOP)
                item = self._read(reader, may_save=may_save)
        finally:
            self.is_in_iteration = False

    def _read(self, reader: Reader, *, may_save: bool) -> Any:
        """Return the next item, after saving if that is due."""
        if not may_save or not self._is_due():
            return reader.read()
        bookmark = reader.bookmark()
        item = reader.read()
        if item is not END:
            self._save(reader, bookmark, item)
        return item

    def _begin_iteration(self) -> None:
        self.is_in_iteration = True
        self._follows_step = False
        self._iterations += 1
        if self._iterations == ITERATIONS_WITHOUT_STEP and not self._step:
            self._agent.warn(_NO_STEPS)

    def _count_step(self) -> bool:
        """Return whether an optimizer has stepped since the last call."""
        if not self.optimizers.stepped:
            return False
        if self._check is not None:
            self._check.note_end(self.optimizers.learning_rates(), self._integers())
            self._end_check()
        self._step += 1
        self._follows_step = self.optimizers.end_step()
        return True

    def _steps_in_epoch(self) -> int:
        return self._step - (self._epoch.first_step if self._epoch is not None else 0)

    def _end_check(self) -> None:
        if isinstance(self._check, Repetition):
            self.saver.report(self._check.comparison)
        self._check = None

    def _integers(self) -> Integers:
        variables = integer_variables(self._module).items()
        return {name: value for name, value in variables if value.bit_length() < 64}

    # ---- saving

    def _is_due(self) -> bool:
        return self._follows_step and self.saver.is_due(self._step)

    def _state(self, reader: Reader | None) -> dict[str, object]:
        self._is_reading_state = True
        try:
            state = self._objects.state(without=reader.sources if reader else ())
        finally:
            self._is_reading_state = False
        return state | {_GRADIENTS: self.optimizers.unused_gradients()}

    def _save(self, reader: Reader | None, bookmark: Bookmark | None, item: object = None) -> None:
        began_at = time.monotonic()
        if bookmark is not None and isinstance(reader, LoaderReader):
            bookmark.checksum = checksum_of([item])
        position = _Position(
            step=self._step,
            epoch=self._epoch,
            bookmark=bookmark,
            generators=get_states(self._objects.generators()),
            integers=self._integers(),
        )
        state = self._state(reader)
        place = (self._step, self._steps_in_epoch())
        try:
            is_copied = self.saver.save(state, msgspec.msgpack.encode(position), place, began_at)
        except (ConfigError, OSError) as error:
            # At the first step nothing is lost yet. Later, the training is worth more.
            if not self._has_saved and isinstance(error, ConfigError):
                raise ConfigError(f"es.MemoryCheckpointer cannot save: {error}") from None
            self.saver.stop(str(error))
            return
        if is_copied:
            part = Part(self.saver.checkpoint_at(self._step), self._session.rank)
            self._check = FirstExecution(self._agent, part)
        if self._session.rank == 0:
            self._warn_of_forgotten_state(state, reader)
        self._has_saved = True

    def _warn_of_forgotten_state(self, state: dict[str, object], reader: Reader | None) -> None:
        if self._has_saved:
            warnings = self._forgotten.look()
        else:
            del state[_GRADIENTS]
            saved = SavedValues(state, self._objects.by_name)
            state.clear()
            saved.state_dropped()
            warnings = self._forgotten.search(saved, reader.sources if reader else ())
        for warning in warnings:
            self._agent.warn(warning)

    # ---- resuming

    def _resume_epoch(self, target: _Position) -> None:
        assert target.epoch is not None
        self._epoch = msgspec.structs.replace(target.epoch, loops=0)
        if target.bookmark is None:
            self._arrive(None, target)
            return
        self._step = target.epoch.first_step
        self._load(None)
        self._objects.set_scalars(unpack(target.epoch.scalars))
        set_states(self._objects.generators(), target.epoch.generators)

    def _resume_loop(self, reader: Reader, target: _Position) -> Any:
        if target.bookmark is None or target.bookmark.stop != reader.stop:
            raise RecoveryFailed(_OTHER_LOOPS)
        if self._epoch is None and isinstance(reader, LoaderReader):
            # The batches may depend on the script's objects.
            self._load(reader)
        item = reader.resume(target.bookmark)
        if item is END:
            raise RecoveryFailed("the loader ends before the batch of the in-memory checkpoint")
        self._arrive(reader, target, item)
        return item

    def _arrive(self, reader: Reader | None, target: _Position, item: object = None) -> None:
        """Put everything as it was at the save, and begin to check the next step."""
        self._load(reader)
        set_states(self._objects.generators(), target.generators)
        self._step = target.step
        self._target = None
        self._check = check = Repetition(self._agent, self._session.parts[0])
        check.note_start(target.integers, self._integers())
        if target.bookmark is not None and isinstance(reader, LoaderReader):
            check.note_batch(target.bookmark.checksum, checksum_of([item]))
        # As the first save of this process, this only measures the state.
        self._save(reader, target.bookmark, item)

    def _load(self, reader: Reader | None) -> None:
        # The files are mapped only briefly, or a loader's workers would keep them alive.
        files = []
        for part in self._session.parts:
            with self._agent.open(part) as file:
                files.append(file.map())
        state = read_state(files, self._state(reader), self._objects.dicts())
        self._is_reading_state = True
        try:
            self._objects.load(state)
        finally:
            self._is_reading_state = False
        self.optimizers.restore_gradients(state[_GRADIENTS])


def _loop_of(position: _Position) -> int:
    """Return the number of the position's loop within its epoch, or 0 outside of `epochs()`."""
    return position.epoch.loops if position.epoch is not None else 0
