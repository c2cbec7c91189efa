"""Decides whether a step may begin at this place of the script's loop, or has to wait.

A joiner's script starts at the top of its loop, so it must fetch the state that the members have at
the top of theirs. A group that is left out must join again, and it too may fetch the state only at
the top of its loop. A group finds out that it is left out either from the result of a vote, or
between two votes.

A transfer of state starts when a step begins. So the gate holds a step back in two cases:

- The group *awaits an iteration start* (iteration_starts.py). It has to send or receive the state,
  and its script is about to reach that call. The step begins there.
- The group *sits out*. It was left out in the middle of an iteration. Until the iteration ends its
  script goes on, but nothing is reduced or voted on.

The ScriptLoop tells the gate what the script does, and asks it before a step begins. The Engine
asks it before it reduces or votes. The gate itself talks to no other group.
"""

from types import CodeType

from everstep.engine.loop.iteration_starts import IterationStarts
from everstep.engine.loop.loop_top import LoopTop
from everstep.engine.loop.optimizer_order import STEPS_KEPT, OptimizerOrder
from everstep.engine.loop.range_place import RangePlace, Stage
from everstep.engine.reductions.step_result import StepResult

# A group sits out at most this many steps, in case the end of its iteration is never detected. The
# number exceeds the longest iteration that optimizer_order.py can detect.
SIT_OUT_STEPS_MAX = STEPS_KEPT
_SITS_OUT = "this group joins the others when its next iteration begins"


class StepGate:
    """Follows one script's loop, and holds its steps back. Only the training thread uses it."""

    def __init__(self) -> None:
        self.range_place = RangePlace()
        # Without a range loop, these three find out where an iteration ends.
        self.top = LoopTop()
        self.optimizer_order = OptimizerOrder()
        self.iteration_starts = IterationStarts()
        self._has_made_step = False
        # The line of the script's first `zero_grad()`, if that call came before the first step.
        self._top_of_loop: tuple[CodeType, int] | None = None
        # The latest vote has admitted joiners, who wait for the next step to begin.
        self._are_joiners_waiting = False
        # The result of the latest step says that this group is left out. If the group finds out
        # between two votes, this flag does not show that until the next step has a result.
        self._was_left_out = False
        # A forward pass or `zero_grad()` would have begun the step, but that was put off until the
        # script's next iteration start.
        self.awaits_iteration_start = False
        # How many more steps this group sits out at most. The end of the iteration resets it to 0.
        self._steps_to_sit_out = 0

    def manager_starts(self) -> None:
        """Forget any transfer that is still due from an earlier start of the Manager."""
        self.top.is_entry_vote_due = False
        self._are_joiners_waiting = False
        self._was_left_out = False
        self.awaits_iteration_start = False

    @property
    def sits_out(self) -> bool:
        return self._steps_to_sit_out > 0

    @property
    def holds_step_back(self) -> bool:
        """Whether this group sits out, or awaits an iteration start or its range loop."""
        return self.sits_out or self.awaits_iteration_start or self.awaits_range_loop

    @property
    def awaits_range_loop(self) -> bool:
        return self.range_place.stage is Stage.BEFORE

    def holds_joiners(self) -> bool:
        """Return whether a vote that is cast now must put joiners off, however long they wait."""
        return self.range_place.is_used and not self.ends_iteration()

    @property
    def does_transfer_follow_vote(self) -> bool:
        """Whether the latest vote has made a transfer of state due, from or to this group."""
        return self._are_joiners_waiting or self._was_left_out

    def ends_iteration(self) -> bool:
        """Return whether an iteration of the script's loop ends with the most recent step.

        The most recent step is the one that `step_made` has counted, even if its vote is still to
        come. The iteration starts give the answer if they can. Otherwise it comes from the order in
        which the optimizers step. Neither is asked if the script reduces between its steps, and the
        top of its loop is known.
        """
        if self.range_place.is_used:
            return self.range_place.stage is Stage.AT_TOP
        if self.top.decides_entry:
            return self.top.admits_joiners
        by_starts = self.iteration_starts.ends_iteration()
        return self.optimizer_order.ends_iteration() if by_starts is None else by_starts

    def needs_entry_vote(self) -> bool:
        """Return whether only a vote at the top of the loop lets joiners in."""
        return self.range_place.is_used or self.top.decides_entry

    @property
    def _may_join_again(self) -> bool:
        return self.top.is_between_iterations if self.top.decides_entry else self.ends_iteration()

    # ---- before a step begins

    def leave_top(self) -> None:
        """Note that the script goes on from the top of its loop, and stop sitting out."""
        self.top.leave()
        if self.top.decides_entry and self._may_join_again:
            self._steps_to_sit_out = 0

    def note_zero_grad(self, place: tuple[CodeType, int]) -> bool:
        """Return whether a step may begin at the `zero_grad()` in the script's line `place`.

        Only the `zero_grad()` at the top of the loop may begin a step. The script's first
        `zero_grad()` is taken to be that one, provided that it comes before the first step.

        Any other `zero_grad()` may be in the middle of an iteration. Suppose that a script calls
        `step()`, then `zero_grad()`, and then updates an average of the weights. If the next step
        began at that `zero_grad()`, a joiner would get the average without the update. So that step
        begins later, with its forward pass at the latest.
        """
        if self._top_of_loop is None and not self._has_made_step:
            self._top_of_loop = place
        return self._top_of_loop == place

    def await_iteration_start(self) -> None:
        """Put the step off until the script's next iteration start."""
        self.awaits_iteration_start = True

    def stop_awaiting_iteration_start(self) -> None:
        self.awaits_iteration_start = False

    def give_up_iteration_start(self) -> bool:
        """Stop awaiting an iteration start, and return whether the caller must now begin the step.

        The ScriptLoop calls this when the script is about to reduce or vote. If this group still
        awaits an iteration start by then, that has failed to come. What happens next depends on why
        the group has waited:

        - It has to send its state to joiners. The step begins now.
        - It is left out, and has to receive the state. The group sits the step out.
        """
        if not self.awaits_iteration_start:
            return False
        self.awaits_iteration_start = False
        has_waited_to_send = self._are_joiners_waiting and not self._was_left_out
        if has_waited_to_send:
            # The other members need this group in the step, so the step cannot wait any longer.
            # If the group has been evicted since the vote, stale_gradients.py guards the step.
            return True
        # The only other reason to await an iteration start is to receive the state, whether a vote
        # has shown that or not. That must not happen in the middle of a pass, so the group sits out
        # at least this step.
        if not self.sits_out:
            self._steps_to_sit_out = 1
        return False

    def left_out_between_votes(self) -> None:
        """Sit out the rest of the iteration, unless the most recent step has ended it.

        The ScriptLoop calls this when it is about to begin a step, and finds this group left out.
        """
        if not self._may_join_again and not self.sits_out:
            self._steps_to_sit_out = SIT_OUT_STEPS_MAX

    def step_begins(self) -> None:
        """Note that the step begins, and with it any transfer that is due."""
        self._are_joiners_waiting = False
        self._was_left_out = False
        self.iteration_starts.step_begins()

    # ---- at the end of a step

    def step_made(self, turn: str) -> None:
        """Count the step that is about to be decided. `turn` says whose step it is."""
        self.iteration_starts.step_made()
        self._has_made_step = True
        self.optimizer_order.take(turn)

    def sit_step_out(self, known_step: int) -> StepResult:
        """Count a step that this group sits out, and return a result for it without a vote.

        `known_step` is the job's most recent committed step, as far as this group knows.
        """
        self._steps_to_sit_out -= 1
        return StepResult(
            committed=False, step=known_step, participants=0, why=_SITS_OUT, is_left_out=True
        )

    def left_out_in_vote(self) -> None:
        """Sit out the rest of the iteration, because the vote says that this group is left out.

        If this step is the iteration's final one, nothing remains to sit out. `step_decided`, which
        the Engine calls next, handles that case.
        """
        self._steps_to_sit_out = SIT_OUT_STEPS_MAX

    def step_decided(self, decision: StepResult, turn: str) -> None:
        """Stop sitting out if the iteration has ended, and note whether a transfer is due."""
        self.top.step_decided(turn, have_all_asked=decision.is_entry_vote_due)
        if self.sits_out and self._may_join_again:
            self._steps_to_sit_out = 0
        # `lets_in` says that the vote has admitted joiners.
        self._are_joiners_waiting = decision.lets_in
        self._was_left_out = decision.is_left_out
