"""Runs `manager.enumerate()`, which reports each batch as the start of an iteration.

It reports a batch only after fetching it. So a script that enters there makes at least one
iteration, and its lines after the loop find the variables that they expect.

A group that returns must bring its loader to the job's batch. Where that is quick, it joins first,
and the others wait. Otherwise it prepares before it joins: it tries the loader's state, or reads
forward while the others train. If it does not get there, it joins in the next epoch.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import msgspec
import torch

from everstep.core.loop.kinds import NO_LOOP, RANGE_BATCHES, Start
from everstep.core.loop.phases import Phase
from everstep.core.loop.position import LoaderState
from everstep.core.messages import Donor
from everstep.core.types import MemberId
from everstep.engine.participant import Participant
from everstep.engine.range_loop import RangeLoop, Unit
from everstep.engine.script_loop import ScriptLoop
from everstep.errors import ConfigError, GroupFailed, first_line
from everstep.monitor.script_line import script_line

# Once a loader has been read for this long, a joiner prepares before it joins. The epoch may end
# meanwhile, so the others rather wait where the reading is short.
SLOW_AFTER_S = 5.0
# A loader's state is shared after this many batches. A resume reads about as many again.
STATE_EVERY_BATCHES = 50
# A group that prepares asks the lighthouse this often where the job is. That is a heartbeat's pace.
ASK_EVERY_S = 1.0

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
_ADVICE = (
    "Give manager.enumerate() torch's own DataLoader or a loader with a complete state_dict(), and "
    "put loggers and other wrappers around the call (`everstep help reference/convert`)"
)
_CANNOT_SKIP = f"the loader has failed on its way to the job's batch: %s. {_ADVICE}"
_WAITS = f"this group joins in the next epoch, since its loader cannot skip batches: %s. {_ADVICE}"
_TOO_SLOW = (
    "this group joins in the next epoch, since this one has ended before its loader has reached the "
    f"others. {_ADVICE}"
)
_NOT_FOUND = (
    "the loader's load_state_dict() does not give the saved position, and it cannot be rewound. This "
    "rank may repeat or miss samples until the epoch ends"
)
_WENT_BACK = "the job has gone back while this group read its loader forward, so it starts again"


class Reader(Protocol):
    """One pass through the script's loader (train/data/own_loader.py)."""

    # The number of batches, or 0 if it is not known.
    length: int
    # It reaches any batch without reading a sample.
    has_indices: bool
    is_stateful: bool
    # It is an iterator, so there is no second try.
    is_one_shot: bool

    @property
    def position(self) -> int:
        """The index of the next batch."""

    def forget_scripts_state(self) -> None:
        """Drop a position that the script has loaded from its own checkpoint."""

    def jumps(self) -> bool:
        """Try whether `seek` can do without the earlier batches. Raises if the loader is lost."""

    def seek(self, batch: int, state: LoaderState | None = None) -> bool:
        """Make this batch the next. `state` is from before it. Return False if that has failed."""

    def read(self) -> list[Any]:
        """Return a list with the next batch, or an empty one at the end."""

    def first_batch(self) -> list[Any]:
        """Return what the first `read` has returned, or would."""

    def latest_state(self, call: int) -> LoaderState | None: ...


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
        self._machine = loop.machine
        self._participant = participant
        self._may_warn_of_prefetch = True
        # The loader has raised when its batches were dropped, as a logger does that expects a loss.
        self._cannot_skip = False

    def iterate(self, reader: Reader, thread: threading.Thread) -> Iterator[tuple[int, Any]]:
        """Yield the batches from the job's current one on. The script's loop runs on `thread`."""
        if threading.current_thread() is not thread:
            raise ConfigError(_OTHER_THREAD)
        ranges = self._ranges
        has_other_loop = self._machine.kind is not NO_LOOP and not self._machine.kind.is_range
        if ranges.unit is Unit.EPOCH:
            yield from self._in_epoch(reader)
        elif not ranges.has_begun and not has_other_loop:
            for _ in ranges.iterate(range(1), Unit.EPOCH):
                yield from self._in_epoch(reader)
        else:
            raise ConfigError(_OUTSIDE_EPOCHS)

    def _in_epoch(self, reader: Reader) -> Iterator[tuple[int, Any]]:
        machine = self._machine
        ranges = self._ranges
        call = ranges.call_begins()
        if ranges.has_overruled_script:
            reader.forget_scripts_state()
        has_prepared = machine.phase is Phase.PREPARING
        if has_prepared:
            if call < ranges.slow_call:
                return
            self._prepare(reader, call)
            ranges.join_late()
        if machine.is_before_position:
            position = machine.position
            if ranges.is_in_past_epoch or (has_prepared and call < position.call):
                yield from self._pass_through(reader, has_prepared=has_prepared)
                return
            if call < position.call:
                return
            self._go_to_position(reader, call, has_prepared=has_prepared)
        yield from self._batches(reader, call)

    def _batches(self, reader: Reader, call: int) -> Iterator[tuple[int, Any]]:
        loop = self._loop
        machine = self._machine
        progress = self._ranges.progress
        progress.note_length(reader.length)
        began_at = time.monotonic()
        first = reader.position
        for index in itertools.count(first):
            with loop.loading():
                batch = reader.read()
            if not batch:
                self._end(index)
                return
            start = Start(RANGE_BATCHES, self._ranges.number, call, index, is_first=index == first)
            if not reader.has_indices:
                is_long = reader.is_stateful and index >= STATE_EVERY_BATCHES
                if is_long or time.monotonic() > began_at + SLOW_AFTER_S:
                    progress.note_slow_call(call)
            if reader.is_stateful and machine.is_boundary(start):
                self._share_state(reader, call, index)
            loop.iteration_starts(start)
            if self._may_warn_of_prefetch and index > first:
                self._look_for_prefetch()
            yield index, batch[0]

    def _share_state(self, reader: Reader, call: int, batch: int) -> None:
        """Now and then give the other groups this rank's state, so that it outlives its node."""
        position = self._machine.position
        is_recent = batch // STATE_EVERY_BATCHES == position.batch // STATE_EVERY_BATCHES
        if position.call == call and is_recent:
            return
        own = reader.latest_state(call)
        values = self._gather(b"" if own is None else msgspec.msgpack.encode(own))
        decode = msgspec.msgpack.Decoder(LoaderState).decode
        states = {member.replica_id: decode(value) for member, value in values.items()}
        self._machine.keep_loader_states(states)

    def _end(self, index: int) -> None:
        position = self._machine.position
        if self._machine.phase is Phase.SEEKING_ALONE:
            raise ConfigError(_TOO_SHORT.format(batch=position.batch, epoch=position.number))
        self._ranges.progress.note_length(index)
        self._loop.batches_end()

    def _look_for_prefetch(self) -> None:
        """Warn if the script takes a second batch before it has done anything with the first."""
        machine = self._machine
        self._may_warn_of_prefetch = False
        has_trained = (
            machine.since_vote.has_forward or machine.offset.steps or machine.position.call
        )
        if not has_trained and torch.is_grad_enabled() and self._participant.is_main():
            self._warn(_DRAWS_AHEAD, script_line() or "the training loop")

    # ---- a group that has the job's state

    def _go_to_position(self, reader: Reader, call: int, *, has_prepared: bool) -> None:
        """Seek to the batch of the state's position, which is in this call."""
        position = self._machine.position
        if has_prepared and (self._ranges.number, call) != (position.number, position.call):
            raise GroupFailed(_WENT_BACK)
        # Running groups are only a few batches into this call. Rather than risk its only try at
        # skipping those, the script makes their iterations alone, which has no effect.
        is_unproven = reader.is_one_shot and not reader.is_stateful
        if position.is_live and (self._cannot_skip or is_unproven) and not has_prepared:
            return
        if has_prepared and reader.position > position.batch and not reader.is_stateful:
            raise GroupFailed(_WENT_BACK)
        state = position.loader_states.get(self._participant.settings().replica_group_id)
        with self._participant.section("loader"):
            try:
                is_found = reader.seek(
                    position.batch, state if state and state.call == call else None
                )
            except Exception as error:
                # The script's loader may raise anything.
                self._warn(_CANNOT_SKIP, _describe(error))
                raise
        if not is_found:
            self._warn(_NOT_FOUND)

    def _pass_through(self, reader: Reader, *, has_prepared: bool) -> Iterator[tuple[int, Any]]:
        """Get the script through a call that the job has left behind.

        Its lines after the loop may need a loss, or a score from the last iteration. So it makes
        one iteration with the last index, which has no effect. A loop without gradients is a
        validation, and gets all its batches.
        """
        if has_prepared and not self._cannot_skip:
            self._warn(_TOO_SLOW)
        if not torch.is_grad_enabled() and not has_prepared:
            while batch := reader.read():
                yield reader.position - 1, batch[0]
            return
        for batch in reader.first_batch():
            yield max(0, reader.length - 1), batch
        self._loop.drop_gradients()

    # ---- a group that has yet to join

    def _prepare(self, reader: Reader, call: int) -> None:
        """Return once the loader can follow the others', or they are about to leave this call."""
        try:
            self._read_forward(reader, call)
        except _LoaderFailed as failed:
            self._cannot_skip = True
            self._warn(_WAITS, _describe(failed.error))
            self._await_next_epoch(call, failed.error)

    def _read_forward(self, reader: Reader, call: int) -> None:
        with _failures_of_loader():
            if reader.jumps():
                return
        while self._is_within(job := self._participant.ask_for_job(), call):
            assert job.loop is not None
            if reader.position >= job.loop.batch:
                return
            ask_at = time.monotonic() + ASK_EVERY_S
            with _failures_of_loader():
                while reader.position < job.loop.batch and time.monotonic() < ask_at:
                    if not reader.read():
                        raise ConfigError(
                            _TOO_SHORT.format(batch=job.loop.batch, epoch=job.loop.epoch)
                        )

    def _await_next_epoch(self, call: int, error: Exception) -> None:
        while self._is_within(job := self._participant.ask_for_job(), call):
            if job.lacks_groups:
                # The epoch does not end without this group.
                raise error
            self._participant.pause(ASK_EVERY_S)

    def _is_within(self, job: Donor, call: int) -> bool:
        """Return whether the others may yet come to a boundary in this call."""
        loop = job.loop
        if loop is None or (loop.epoch, loop.slow_call) != (self._ranges.number, call):
            return False
        return job.lacks_groups or not 0 < loop.batches <= loop.batch + 1

    def _warn(self, text: str, *values: object) -> None:
        self._participant.session.runtime.log.warning(text, *values)


class _LoaderFailed(Exception):
    def __init__(self, error: Exception) -> None:
        self.error = error


@contextlib.contextmanager
def _failures_of_loader() -> Iterator[None]:
    """Tell the loader's exceptions, which may be of any class, from those of the job."""
    try:
        yield
    except Exception as error:
        # The script's loader may raise anything.
        raise _LoaderFailed(error) from error


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {first_line(error)}"
