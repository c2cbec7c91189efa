"""Runs a range loop: `manager.epochs()`, or `manager.steps()` after `es.init_process_group()`.

The script keeps its own sampler, whose position nobody else knows. So a group can enter only at the
top of this loop. There the members hold an entry vote, which commits nothing, and serve their
state. Every other vote puts joiners off, for as long as it takes (`Ballot.holds_joiners`).
"""

import enum
from collections.abc import Iterator
from typing import Protocol

from everstep.engine.last_lines import LastLines
from everstep.engine.loop.range_place import Stage
from everstep.engine.participant import Participant
from everstep.engine.script_loop import ScriptLoop
from everstep.engine.state.live_state import LiveState
from everstep.errors import ConfigError

_NESTED = (
    "one loop over manager.epochs() or manager.steps() lies within another: keep the outer one, "
    "and write the inner one with range()"
)
_REPEATS_EPOCH = (
    "the checkpoint was written within epoch %d. The script's own loader begins that epoch again, "
    "so its first %d steps are computed, and do not change the weights"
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

    def setup_ends(self, unit: Unit) -> None:
        """The script has made its state, and its group is about to join."""

    def group_has_entered(self) -> None: ...

    def step_committed(self) -> None: ...

    def loop_begins(self, unit: Unit) -> None: ...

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
        self._participant = participant
        self._live_state = live_state
        self.place = loop.gate.range_place
        self.world: WorldEvents | None = None
        self._loops_begun = 0
        # The latest loop has ended in its last iteration or after it, and so in all groups.
        self.has_run_out = False
        self._steps_to_repeat = 0

    def require(self, world: WorldEvents) -> None:
        """Let no step begin before the script's first range loop does."""
        self.world = world
        self.place.stage = Stage.BEFORE

    @property
    def is_behind(self) -> bool:
        """Whether the job is in a later loop of the script, which this group has yet to reach."""
        return self.place.loop > self._loops_begun

    def iterate(self, numbers: range, unit: Unit) -> Iterator[int]:
        """Yield the numbers from the job's current one on."""
        place = self.place
        self._loops_begun += 1
        this_loop = self._loops_begun
        if place.loop < this_loop:
            place.load_state([this_loop, numbers.start, 0])
        if place.loads_at_entry is None:
            self._enter(numbers.start, unit)
        if place.loop == this_loop and place.steps:
            self._resume_within_iteration(unit)
        self.has_run_out = False
        if self.world is not None:
            self.world.loop_begins(unit)
        try:
            while place.loop == this_loop and place.number < numbers.stop:
                place.stage = Stage.WITHIN
                if unit is Unit.EPOCH:
                    self._last_lines.epoch_begins(this_loop, place.number)
                self._loop.start_step()
                yield place.number
                if self._loops_begun != this_loop:
                    raise ConfigError(_NESTED)
                place.number += 1
                place.steps = 0
                self._steps_to_repeat = 0
                self._pass_top(unit)
            if not self.is_behind:
                self._loop.note_end_of_loop(place.state())
        finally:
            if self._loops_begun == this_loop:
                self._end(numbers, unit)

    def _end(self, numbers: range, unit: Unit) -> None:
        place = self.place
        place.stage = Stage.AFTER
        # Many loops over steps keep the `break` with which they ended as a `while True`.
        has_broken_off_last_step = unit is Unit.STEP and place.number == numbers.stop - 1
        self.has_run_out = place.number >= numbers.stop or has_broken_off_last_step
        if not self._participant.is_running:
            return
        if not self.is_behind:
            self._last_lines.loop_is_left([place.loop, max(place.number, numbers.stop), 0])
        if self.world is not None:
            self.world.loop_ends()

    def repeats_step(self) -> bool:
        """Return whether the checkpoint has this step of the epoch already, and count it."""
        if self._steps_to_repeat == 0:
            return False
        self._steps_to_repeat -= 1
        return True

    def step_committed(self) -> None:
        if self.place.stage is Stage.WITHIN:
            self.place.steps += 1
        if self.world is not None:
            self.world.step_committed()

    def _enter(self, start: int, unit: Unit) -> None:
        """Join the job. If it is running, wait for the top of its loop, and take its place over."""
        self._loop.own_count.follows_job()
        if unit is Unit.EPOCH:
            self._loop.own_loaders.stop_watching()
        # A learner's weights are inexact, and the script's rank 0 might save them.
        self._loop.forbid_running_along()
        if self.world is not None:
            self.world.setup_ends(unit)
        if not self._participant.has_ever_begun:
            # The group that has resumed furthest begins the history. How many steps the earlier
            # epochs had is not known, so each counts as one.
            self._loop.resume_script_at(start)
        self.place.stage = Stage.AT_TOP
        self._loop.be_in_step()
        self.place.loads_at_entry = self._live_state.loads
        if self.world is not None:
            self.world.group_has_entered()
        # Scripts differ by one in which number they save. This group might overwrite a checkpoint
        # that is further ahead than that.
        is_ahead = self.place.loop == self._loops_begun and start > self.place.number + 1
        if is_ahead and not self._live_state.has_checkpointer:
            raise ConfigError(
                _IS_AHEAD.format(unit=unit.value, start=start, number=self.place.number)
            )

    def _resume_within_iteration(self, unit: Unit) -> None:
        """Choose the first number after a Checkpointer has saved between a step and the top."""
        place = self.place
        if unit is Unit.STEP:
            place.number += 1
            place.steps = 0
            return
        self._steps_to_repeat = place.steps
        if self._participant.is_main():
            self._participant.session.runtime.log.warning(_REPEATS_EPOCH, place.number, place.steps)

    def _pass_top(self, unit: Unit) -> None:
        """Let waiting groups in."""
        loop = self._loop
        # An epoch can afford a vote. A step has one only if all members know of a joiner, and not
        # while the script accumulates gradients over its iterations.
        is_asked_for = loop.gate.top.is_entry_vote_due and not loop.step_so_far.has_gradients
        if unit is Unit.EPOCH or is_asked_for:
            self.place.stage = Stage.AT_TOP
            loop.hold_entry_vote()
