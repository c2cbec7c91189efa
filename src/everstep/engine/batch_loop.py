"""Runs `manager.enumerate()`, which makes the first batch of each step a top.

A top comes only after its batch has been fetched. So a script that enters there makes at least one
iteration, and its lines after the loop find the variables that they expect. Only a batch that
follows a step of the same call is a top. Any other may belong to a validation, for which the script
has swapped in other weights.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import msgspec
import torch

from everstep.core.types import MemberId
from everstep.engine.loop.place import LoaderState, Tops
from everstep.engine.participant import Participant
from everstep.engine.range_loop import RangeLoop, Unit
from everstep.engine.script_loop import ScriptLoop
from everstep.errors import ConfigError, GroupFailed
from everstep.monitor.script_line import script_line

# Once a loader has been read for this long, a joiner reads it forward before it joins. That fails
# if the epoch ends meanwhile, so the others rather wait where the reading is short.
SLOW_AFTER_S = 5.0
# A loader's state is shared after this many batches. A resume reads about as many again.
STATE_EVERY_BATCHES = 50

END = object()

_OUTSIDE_EPOCHS = (
    "manager.enumerate() belongs within `for epoch in manager.epochs(start, stop):`, or is the "
    "script's only loop. Elsewhere, as for a test after the training, write enumerate()"
)
_INSIDE = "Put the prefetcher inside: `for i, batch in manager.enumerate(Prefetcher(loader)):`"
_OTHER_THREAD = f"another thread draws the batches of manager.enumerate(). {_INSIDE}"
_DRAWS_AHEAD = (
    "%s: the script takes a second batch from manager.enumerate() before its first forward pass. "
    f"If it draws ahead, a group that returns begins at the wrong batch. {_INSIDE}"
)
_TOO_SHORT = (
    "the other groups are at batch {batch} of epoch {epoch}, and this script's loader ends before "
    "that. All ranks need equally many batches in each epoch, also after a restart"
)
_EPOCH_HAS_ENDED = (
    "epoch {epoch} has ended while this group read its loader forward. It exits, so that its "
    "script neither uses nor saves outdated weights, and joins the others after its restart"
)


class Reader(Protocol):
    """One pass through the script's loader (train/data/own_loader.py)."""

    # The number of batches, or 0 if it is not known.
    length: int
    # It can reach a batch only by reading all earlier ones.
    is_slow: bool
    # It reaches a batch by way of an earlier state.
    is_stateful: bool

    def seek(self, batch: int, state: LoaderState | None = None) -> None:
        """Go forward, so that this batch is the next. `state` is from before that batch."""

    def next(self) -> Any:
        """Return the next batch, or END."""

    def latest_state(self) -> tuple[int, bytes]:
        """Return a multiple of STATE_EVERY_BATCHES, and the loader's state before that batch."""


class BatchLoop:
    """The calls of `manager.enumerate()` of one script, on its training thread."""

    def __init__(
        self,
        ranges: RangeLoop,
        loop: ScriptLoop,
        participant: Participant,
        gather: Callable[[bytes], dict[MemberId, bytes]],
    ) -> None:
        """`gather` is `Engine.gather_bytes`."""
        self._gather = gather
        self._ranges = ranges
        self._loop = loop
        self._cursor = loop.cursor
        self._participant = participant
        self._may_warn_of_prefetch = True

    def iterate(self, reader: Reader, thread: threading.Thread) -> Iterator[tuple[int, Any]]:
        """Yield the batches from the job's current one on. The script's loop runs on `thread`."""
        if threading.current_thread() is not thread:
            raise ConfigError(_OTHER_THREAD)
        if self._ranges.unit is Unit.EPOCH:
            yield from self._in_epoch(reader)
        elif self._loop.tops is Tops.NONE:
            for _ in self._ranges.iterate(range(1), Unit.EPOCH):
                yield from self._in_epoch(reader)
        else:
            raise ConfigError(_OUTSIDE_EPOCHS)

    def _in_epoch(self, reader: Reader) -> Iterator[tuple[int, Any]]:
        loop = self._loop
        ranges = self._ranges
        ranges.calls += 1
        call = ranges.calls
        began_at = time.monotonic()
        loop.has_frequent_tops = True
        loop.may_warn_of_position = False
        first = self._go_to_job(reader, call)
        if first is None:
            return
        ranges.progress.batches = reader.length
        # The steps since the latest top that came before this call.
        earlier_steps = 0 if first else self._cursor.offset.steps
        for index in itertools.count(first):
            with loop.loading():
                batch = reader.next()
            if batch is END:
                self._end(index)
                return
            if self._cursor.replay is not None and self._cursor.replay.is_before_top:
                loop.gate.set_behind(False)
                self._cursor.arrive_at_top()
            elif loop.take_top() and self._cursor.offset.steps > earlier_steps:
                earlier_steps = 0
                if reader.is_slow and time.monotonic() > began_at + SLOW_AFTER_S:
                    ranges.progress.slow_call = call
                if reader.is_stateful:
                    self._share_state(reader, call, index)
                self._pass_top(call, index)
            else:
                self._cursor.pass_batch()
            if self._may_warn_of_prefetch and index > first:
                self._look_for_prefetch()
            yield index, batch

    def _share_state(self, reader: Reader, call: int, batch: int) -> None:
        """Now and then give the other groups this rank's state, so that it outlives its node."""
        place = self._cursor.place
        previous = place.batch if place.call == call else 0
        if batch // STATE_EVERY_BATCHES == previous // STATE_EVERY_BATCHES:
            return
        own = LoaderState(call, *reader.latest_state())
        values = self._gather(msgspec.msgpack.encode(own) if own.content else b"")
        for member, value in values.items():
            place.loader_states[member.replica_id] = msgspec.msgpack.decode(value, type=LoaderState)

    def _pass_top(self, call: int, batch: int) -> None:
        loop = self._loop
        self._cursor.place.call = call
        self._cursor.place.batch = batch
        self._cursor.place.values_at_top = b""
        loop.reach_top()
        self._ranges.show_progress()
        loop.start_step()

    def _go_to_job(self, reader: Reader, call: int) -> int | None:
        """Seek to the job's batch, and return its index. Return None if the job is past this call."""
        ahead = self._ranges.job_ahead
        if ahead is not None:
            if call < ahead.slow_call:
                return None
            self._read_forward_and_join(reader, call)
        replay = self._cursor.replay
        if replay is None or not replay.is_before_top:
            return 0
        if call < replay.goal.call:
            return None
        state = replay.goal.loader_states.get(self._participant.settings().replica_group_id)
        with self._loop.section("loader"):
            reader.seek(replay.goal.batch, state if state and state.call == call else None)
        return replay.goal.batch

    def _read_forward_and_join(self, reader: Reader, call: int) -> None:
        """Follow the others through the loader while they train, and join once it is near them."""
        ranges = self._ranges
        epoch = self._cursor.place.number
        ahead = ranges.job_ahead
        position = 0
        while ahead is not None and (ahead.epoch, ahead.slow_call) == (epoch, call):
            if ahead.batch <= position:
                break
            position = ahead.batch
            reader.seek(position)
            ahead = self._participant.ask_for_progress()
        ranges.join()
        place = self._cursor.place
        if (place.number, place.call) != (epoch, call) or place.batch < position:
            raise GroupFailed(_EPOCH_HAS_ENDED.format(epoch=epoch))

    def _end(self, index: int) -> None:
        place = self._cursor.place
        if self._loop.gate.is_behind:
            raise ConfigError(_TOO_SHORT.format(batch=place.batch, epoch=place.number))
        self._ranges.progress.batches = index
        self._loop.note_state()

    def _look_for_prefetch(self) -> None:
        """Warn if the script takes a second batch before it has done anything with the first."""
        loop = self._loop
        self._may_warn_of_prefetch = False
        has_trained = (
            loop.step_so_far.has_forward or self._cursor.offset.steps or self._cursor.place.call
        )
        if not has_trained and torch.is_grad_enabled() and self._participant.is_main():
            log = self._participant.session.runtime.log
            log.warning(_DRAWS_AHEAD, script_line() or "the training loop")
