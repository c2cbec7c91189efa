"""Runs a range loop: `manager.epochs()`, or `manager.steps()` after `es.init_process_group()`.

The script keeps its own sampler, whose position nobody else knows. So the tops are those of this
loop, and those of `manager.enumerate()` within it (batch_loop.py). The loop counts as `range` does,
and its count is a part of the job's state.
"""

import enum
from collections.abc import Iterator
from typing import Protocol

import msgspec

from everstep.core.messages import LoopProgress
from everstep.core.restarts.script_note import Rerun
from everstep.engine.last_lines import LastLines
from everstep.engine.loop.place import Place, Range, Tops
from everstep.engine.loop.progress import Progress
from everstep.engine.loop.same_loop import index_among
from everstep.engine.participant import Participant
from everstep.engine.reductions.step_result import StepResult
from everstep.engine.script_loop import ScriptLoop
from everstep.engine.state.live_state import LiveState
from everstep.errors import ConfigError
from everstep.logs import announce

_NESTED = (
    "one loop over manager.epochs() or manager.steps() lies within another: keep the outer one, "
    "and write the inner one with range()"
)
_THE_LINE = "write `for i, batch in manager.enumerate(loader):` (`everstep help convert`)"
_REPEATS_EPOCH = (
    "the checkpoint was written within epoch %d. The script's own loader begins that epoch again, "
    f"so its first %d steps are computed, and change nothing. To resume at the batch, {_THE_LINE}"
)
_JOINS_AT_TOP = (
    "this group joins at the top of the next epoch, or at a batch of manager.enumerate()"
)
_RETURNS_AT_EPOCH = f"a group returns only at the top of the next epoch. For any step, {_THE_LINE}"
_NEVER_RETURNS = (
    "this is the last epoch, so a group that is away does not train again. To let it return at any "
    f"step, {_THE_LINE}"
)
_NO_CALL = (
    "the job is at batch {batch} of epoch {epoch}, and this script has ended that epoch without "
    "reaching it in manager.enumerate()"
)
_EQUAL_LOOPS = (
    "the script has several loops with the same range, so this group counts them. That goes wrong "
    'if a restarted script leaves one out. Give each a name: manager.epochs(0, 5, name="first")'
)
_ENDS_BEHIND = (
    "the script has ended before it has come to the loop that the other groups are in, so its "
    "weights are not the final ones. Let it pass through all its loops, or give each a name: "
    'manager.epochs(0, 5, name="first")'
)
_IS_AHEAD = (
    "this script resumes at {unit} {start}, but the other groups are only at {unit} {number}, so "
    "they have not found its checkpoint. Let all nodes read the same one, and start the job again"
)


class Unit(str, enum.Enum):
    """What one iteration of a range loop is."""

    STEP = "step"
    EPOCH = "epoch"


class WorldEvents(Protocol):
    """What the world of `es.init_process_group()` is told (world.py)."""

    @property
    def relies_on_rank_zero(self) -> bool:
        """Whether no history may begin with this group's own state, unless rank 0 is there."""

    def setup_ends(self) -> None:
        """The script has made its state, and its group is about to join."""

    def group_has_entered(self, unit: Unit) -> None: ...

    def step_committed(self) -> None: ...

    def loop_begins(self) -> None: ...

    def loop_ends(self) -> None: ...

    def script_ends(self) -> None:
        """The script has finished, or its group was asked to leave."""


class RangeLoop:
    """The range loops of one script, on its training thread."""

    def __init__(
        self,
        loop: ScriptLoop,
        participant: Participant,
        live_state: LiveState,
        last_lines: LastLines,
    ) -> None:
        self._last_lines = last_lines
        self._loop = loop
        self._cursor = loop.cursor
        self._participant = participant
        self._live_state = live_state
        self.world: WorldEvents | None = None
        self.progress = Progress()
        # The unit of the loop that the script is within, or None.
        self.unit: Unit | None = None
        # The script has passed this many of the job's loops, including the one that it is within.
        self._passed = 0
        self._loops_begun = 0
        # The number of the iteration at hand. `place.number` is that of the latest top.
        self._number = 0
        self._was_over_steps = False
        self._shows_replay = False
        # How often the script has called `manager.enumerate()` in this epoch, and if it ever has.
        self.calls = 0
        self._enumerates = False
        # Where the others are, while this group reads its loader forward before it joins them.
        self.job_ahead: LoopProgress | None = None
        # The latest loop has ended in its last iteration or after it, and so in all groups.
        self.has_run_out = False
        self._groups = 0
        self._warned: set[str] = set()

    def require(self, world: WorldEvents) -> None:
        """Let no step begin before the script's first range loop does."""
        self.world = world
        self._loop.open_loop(Tops.RANGE)
        self._loop.gate.awaits_range_loop = True

    @property
    def is_behind(self) -> bool:
        """Whether the job is in a later loop of the script, which this group has yet to reach."""
        return len(self._cursor.place.ranges) > self._passed > 0

    def iterate(self, numbers: range, unit: Unit, name: str = "") -> Iterator[int]:
        """Yield the numbers from the job's current one on."""
        loop = self._loop
        self._loops_begun += 1
        this_loop = self._loops_begun
        self._begin(Range(unit.value, name, numbers.start, numbers.stop))
        try:
            self._number = self._cursor.place.number
            while not self.is_behind and self._number < self._cursor.place.ranges[-1].stop:
                self._begin_iteration(unit)
                yield self._number
                if self._loops_begun != this_loop:
                    raise ConfigError(_NESTED)
                self._pass_top(unit)
            if not self.is_behind:
                self._cursor.place.number = self._number
                loop.note_end_of_loop()
        finally:
            if self._loops_begun == this_loop:
                self._end(unit)

    # ---- a loop begins

    def _begin(self, own: Range) -> None:
        loop = self._loop
        unit = self.unit = Unit(own.unit)
        if loop.loads_at_entry is None:
            self._prepare_to_join(own)
            self.job_ahead = self._slow_job(own)
            if self.job_ahead is None:
                self.join()
            else:
                self._cursor.place.number = self.job_ahead.epoch
        self._take_place(own)
        loop.has_frequent_tops = unit is Unit.STEP
        self.has_run_out = False
        if self.world is not None:
            self.world.loop_begins()

    def _prepare_to_join(self, own: Range) -> None:
        loop = self._loop
        if self.world is None:
            loop.open_loop(Tops.RANGE)
        if not self._cursor.place.ranges:
            self._cursor.move_to(Place(Tops.RANGE, [own], own.start))
        loop.follows_job()
        loop.may_warn_of_position &= own.unit == Unit.STEP
        # A learner's weights are inexact, and the script's rank 0 might save them.
        loop.forbid_running_along()
        if self.world is not None:
            self.world.setup_ends()
        loop.gate.awaits_range_loop = False
        if not self._participant.has_ever_begun:
            # The group that has resumed furthest begins the history. How many steps the earlier
            # epochs had is not known, so each counts as one.
            loop.resume_script_at(own.start)
            # Many scripts count their epochs from 1, so that start is no sign of a resume.
            has_resumed = own.unit == Unit.EPOCH and own.start > 1
            self.progress.resumed_epochs = own.start if has_resumed else 0
            self.progress.epoch_begins(own.start, has_one_ended=False)

    def _slow_job(self, own: Range) -> LoopProgress | None:
        """Return where the job is, if this group should read its loader forward before it joins."""
        if own.unit != Unit.EPOCH or self._participant.has_ever_begun:
            return None
        job = self._participant.ask_for_progress(of_all_ranks=True)
        if job is not None and not job.batch:
            announce(self._participant.session.runtime.log, _JOINS_AT_TOP)
        return job if job is not None and job.slow_call and job.epochs == own.stop else None

    def join(self) -> None:
        """Join the job. If it is running, wait for a top of its loop, and take its state over."""
        loop = self._loop
        assert self.unit is not None
        is_late = self.job_ahead is not None
        self.job_ahead = None
        loop.gate.set_behind(False)
        loop.be_in_step()
        loop.loads_at_entry = self._live_state.loads
        if self.world is not None:
            self.world.group_has_entered(self.unit)
        if is_late:
            self._passed = len(self._cursor.place.ranges)
            self._take_up_place()

    def _take_place(self, own: Range) -> None:
        """Find the script's loop among the job's, and begin it if it is a new one."""
        loop = self._loop
        place = self._cursor.place
        is_rerun = self._last_lines.rerun is not Rerun.NO
        may_be_edited = not place.is_manned and not is_rerun
        index = index_among(own, place, self._passed, may_be_edited=may_be_edited)
        self._passed = index + 1
        if index == len(place.ranges):
            self._cursor.move_to(Place(Tops.RANGE, [*place.ranges, own], own.start))
            self.progress = Progress()
            self.progress.epoch_begins(self._participant.known_step(), has_one_ended=False)
        elif may_be_edited or not place.ranges[index].unit:
            place.ranges[index] = msgspec.structs.replace(own, start=place.ranges[index].start)
        if self.is_behind or self.job_ahead is not None:
            loop.gate.set_behind(True)
            if place.ranges[index + 1 :].count(own) and place.is_manned:
                self._warn_once(_EQUAL_LOOPS)
            return
        # Scripts differ by one in which number they save. This group might overwrite a checkpoint
        # that is further ahead than that.
        if own.start > self._cursor.place.number + 1 and not self._live_state.has_checkpointer:
            raise ConfigError(
                _IS_AHEAD.format(unit=own.unit, start=own.start, number=self._cursor.place.number)
            )
        self._take_up_place()

    def _take_up_place(self) -> None:
        loop = self._loop
        place = self._cursor.place
        self._cursor.take_up(Tops.RANGE, has_iterations_left=place.number < place.ranges[-1].stop)
        # The others wait in their next step, unless they all come from a checkpoint too.
        loop.gate.set_behind(self._cursor.replay is not None and place.is_manned)
        if not self._participant.is_main() or self.unit is Unit.STEP or self._cursor.replay is None:
            return
        log = self._participant.session.runtime.log
        if place.call:
            announce(log, "the job resumes at batch %d of epoch %d", place.batch, place.number)
        elif place.offset.steps > 1:
            log.warning(_REPEATS_EPOCH, place.number, place.offset.steps)

    # ---- an iteration

    def _begin_iteration(self, unit: Unit) -> None:
        loop = self._loop
        if unit is Unit.EPOCH:
            self.calls = 0
            self._last_lines.epoch_begins(self._passed, self._cursor.place.number)
            if (
                self._live_state.has_checkpointer
                and self._cursor.replay is None
                and not self._enumerates
            ):
                self._cursor.keep_values_at_top()
            self.show_progress()
        if self.job_ahead is None:
            loop.start_step()

    def _pass_top(self, unit: Unit) -> None:
        """Go on to the next number, and let waiting groups in."""
        loop = self._loop
        place = self._cursor.place
        if loop.gate.is_behind:
            raise ConfigError(_NO_CALL.format(batch=place.batch, epoch=place.number))
        if self._cursor.replay is not None and self._cursor.replay.is_before_top:
            self._warn_once(_NO_CALL.format(batch=place.batch, epoch=place.number))
            self._cursor.end_replay()
        self._number += 1
        if unit is Unit.STEP and not loop.take_top():
            self._cursor.pass_batch()
            return
        self._enumerates |= self.calls > 0
        place.number = self._number
        place.call = 0
        place.batch = 0
        place.loader_states = {}
        if unit is Unit.EPOCH:
            self.progress.epoch_begins(self._participant.known_step(), has_one_ended=True)
        # An epoch can afford a vote, which spares a joiner the wait for another one.
        loop.reach_top(must_vote=unit is Unit.EPOCH)

    def step_decided(self, decision: StepResult) -> None:
        if self._shows_replay:
            self.show_progress()
        if not decision.committed:
            return
        has_lost_group = decision.participants < self._groups
        self._groups = decision.participants
        if self.unit is Unit.EPOCH and has_lost_group and not self.calls and not self._enumerates:
            self._explain_return()
        if self.world is not None:
            self.world.step_committed()

    def _explain_return(self) -> None:
        participant = self._participant
        is_stopping = participant.session.runtime.view().is_departing
        if participant.is_first_rank_present() and not is_stopping:
            place = self._cursor.place
            is_last = place.number + 1 == place.ranges[-1].stop
            self._warn_once(_NEVER_RETURNS if is_last else _RETURNS_AT_EPOCH)

    def show_progress(self) -> None:
        if self.unit is not Unit.EPOCH or self.job_ahead is not None:
            return
        replay = self._cursor.replay
        left = 0 if replay is None else max(0, replay.goal.offset.steps - replay.offset.steps)
        self._shows_replay = left > 0
        participant = self._participant
        self.progress.show(participant.status, self._cursor.place, participant.known_step(), left)

    def _warn_once(self, text: str) -> None:
        if text not in self._warned and self._participant.group_place()[0] == 0:
            self._warned.add(text)
            self._participant.session.runtime.log.warning("%s", text)

    # ---- a loop ends

    def _end(self, unit: Unit) -> None:
        place = self._cursor.place
        stop = place.ranges[-1].stop
        self.unit = None
        self._loop.has_frequent_tops = False
        self._loop.gate.stops_at_top = False
        # Many loops over steps keep the `break` with which they ended as a `while True`.
        has_broken_off_last_step = unit is Unit.STEP and self._number == stop - 1
        self.has_run_out = not self.is_behind and (self._number >= stop or has_broken_off_last_step)
        self._was_over_steps = unit is Unit.STEP
        if not self._participant.is_running:
            return
        if not self.is_behind:
            self._last_lines.loop_is_left(Place(Tops.RANGE, place.ranges, max(self._number, stop)))
        if self.world is not None:
            self.world.loop_ends()

    def script_finishes(self) -> None:
        """Note that the script has ended by itself. Raises ConfigError if it has missed a loop."""
        if self.is_behind:
            raise ConfigError(_ENDS_BEHIND)
        place = self._cursor.place
        has_left_early = self._was_over_steps and self._number < place.ranges[-1].stop
        if has_left_early and place.offset.steps and self._cursor.replay is None:
            # The script has left its loop by `break`, so nothing of that iteration remains to do.
            self._cursor.move_to(Place(Tops.RANGE, place.ranges, self._number + 1))
