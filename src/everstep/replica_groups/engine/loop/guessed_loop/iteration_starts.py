"""Finds the place in the script's loop at which a joiner enters and copies the members' state.

Within an iteration, a script may change its weights for a moment: it adds noise, or swaps an
average in. A joiner must not copy those weights. So the state is fetched at an iteration start: a
request for a batch (a *draw*) from our sampler or loader, `start_step()`, or the call in a loop's
condition such as `while manager.current_step() < 1000`.

An iteration may have several steps, as in PPO. So the steps from one iteration start to the next
are counted. If that count was the same in recent iterations, the next iteration start can be
predicted, and joiners wait for it. Otherwise they enter wherever the next step begins, which may be
at `zero_grad()` or at the forward pass.
"""

import enum
import sys
import traceback
from types import CodeType
from typing import Any

from everstep.core.member.proposals import JOINER_WAIT_STEPS_MAX

# The lengths of this many recent iterations are kept. They predict the next iteration start only if
# they are all equal.
LENGTHS_KEPT = 3
# At most this many call stacks of `current_step()` are recorded as a loop's condition.
STACKS_MAX = 16
# A joiner that is let in mid-iteration leaves again, at most this many times.
DECLINES_MAX = 3

_Stack = tuple[tuple[CodeType, int], ...]


class _CallOrder(enum.Enum):
    """The order of the script's iteration starts and forward passes since the last vote."""

    NOTHING = enum.auto()
    # A forward pass has come first.
    FORWARD = enum.auto()
    # An iteration start has followed the forward pass. It may be just a prefetch of the next step's
    # batch.
    FORWARD_THEN_START = enum.auto()
    # The step has begun at an iteration start.
    ENTERED = enum.auto()


class IterationStarts:
    """Follows the iteration starts that one script passes. Only the training thread uses it.

    An ordinary iteration draws a batch, makes a forward and a backward pass, and steps. The calls
    then come in this order:

    1. At the draw: `note_start`, then `step_begins`.
    2. At the forward pass: `note_forward`.
    3. Before the vote: `step_made`.
    """

    def __init__(self) -> None:
        self._call_order = _CallOrder.NOTHING
        # The call stacks of `current_step()` before the script's first forward pass.
        self._condition_stacks: set[_Stack] = set()
        # The script has made neither a forward pass with gradients nor a step yet.
        self._is_before_first_pass = True
        # Whether this process's first step began at an iteration start. It is None until that
        # step's vote.
        self._loop_has_start: bool | None = None
        # How many steps each of the most recent iterations had.
        self._iteration_lengths: list[int] = []
        self._steps_since_start = 0
        # The script's loop has an iteration start, but the current step has begun somewhere else.
        self._began_mid_iteration = False
        # The donor's `_began_mid_iteration` at the moment when this group copied its state.
        self._donor_began_mid_iteration = False
        # How often `declines_entry` has returned True.
        self._declines = 0

    def is_condition(self, *, is_top_ahead: bool) -> bool:
        """Return whether this call of `current_step()` is a loop's condition.

        A script may also call `current_step()` anywhere else, as for its log, and only the call
        stack tells the two apart. A call before the process's first forward pass is at the top of
        the loop, or before the loop. So its stack is recorded, and later calls with the same stack
        count as the loop's condition.

        Once the step has begun at an iteration start, later calls in that step do not count. The
        exception is `is_top_ahead`: that step then has only reductions that follow an optimizer's.
        """
        if self._is_before_first_pass:
            if len(self._condition_stacks) < STACKS_MAX:
                self._condition_stacks.add(_current_stack())
            return True
        has_entered = self._call_order is _CallOrder.ENTERED and not is_top_ahead
        if has_entered or not self._condition_stacks:
            return False
        return _current_stack() in self._condition_stacks

    def note_start(self) -> None:
        """Note an iteration start. The script has reduced nothing since the last vote."""
        if self._call_order is _CallOrder.NOTHING:
            self._call_order = _CallOrder.ENTERED
        elif self._call_order is _CallOrder.FORWARD:
            self._call_order = _CallOrder.FORWARD_THEN_START

    def note_forward(self) -> None:
        """Note that a forward pass with gradients begins."""
        self._is_before_first_pass = False
        if self._call_order is _CallOrder.NOTHING:
            self._call_order = _CallOrder.FORWARD
        elif self._call_order is _CallOrder.FORWARD_THEN_START:
            # This pass follows the iteration start within the same step. So the iteration start was
            # no prefetch.
            self._call_order = _CallOrder.ENTERED

    def step_begins(self) -> None:
        """Note whether the step begins in mid-iteration, for a joiner that copies the state now."""
        # No iteration start is expected before the script has completed its first iteration.
        expects_start = bool(self._loop_has_start and self._iteration_lengths)
        # Even a prefetch counts as an iteration start here, since only `step_made` can recognise
        # one.
        self._began_mid_iteration = expects_start and not self._has_passed_start

    @property
    def _has_passed_start(self) -> bool:
        """Whether any iteration start came since the last vote, even a mere prefetch."""
        return self._call_order in (_CallOrder.ENTERED, _CallOrder.FORWARD_THEN_START)

    def declines_entry(self) -> bool:
        """Return whether this joiner should leave the quorum again, and enter at another step.

        Suppose that some iterations have an extra step, so that the iteration starts cannot be
        predicted. The members let the joiner in just before such a step. They are in mid-iteration,
        while the joiner's script starts at the top of its loop. The two scripts would stay at
        different places in the loop. So the joiner leaves if its donor's step began in
        mid-iteration.
        """
        was_mid_iteration = self._donor_began_mid_iteration
        self._donor_began_mid_iteration = False
        if not was_mid_iteration or self._declines >= DECLINES_MAX:
            return False
        self._declines += 1
        return True

    def step_made(self) -> None:
        """Count the step that is about to be voted on."""
        # FORWARD_THEN_START does not count. No forward pass has followed that iteration start, so
        # it was a prefetch.
        began_at_start = self._call_order is _CallOrder.ENTERED
        self._call_order = _CallOrder.NOTHING
        self._is_before_first_pass = False
        self._began_mid_iteration = False
        if self._loop_has_start is None:
            self._loop_has_start = began_at_start
        if not began_at_start:
            self._steps_since_start += 1
            return
        # This step is the first of a new iteration. Record the length of the previous one, if any.
        if self._steps_since_start:
            lengths = [*self._iteration_lengths, self._steps_since_start]
            self._iteration_lengths = lengths[-LENGTHS_KEPT:]
        self._steps_since_start = 1

    @property
    def _steps_to_start(self) -> int | None:
        """How many more steps come before the next iteration start, or None if unknown."""
        if not self._loop_has_start or len(set(self._iteration_lengths)) != 1:
            return None
        length = self._iteration_lengths[0]
        # A joiner would not wait for the end of such a long iteration.
        if length >= JOINER_WAIT_STEPS_MAX:
            return None
        steps_left = length - self._steps_since_start
        # This iteration may already be longer than the recorded ones.
        return steps_left if steps_left >= 0 else None

    def ends_iteration(self) -> bool | None:
        """Return whether the iteration ends with the step that `step_made` counted most recently.

        The result is None if the next iteration start cannot be predicted.

        It is also None if every step has an iteration start, since some of them may lie in the
        middle of the loop's body. A GAN may draw one batch for its critic's step, and another for
        its generator's step. Both draws count as iteration starts, though only the first is at the
        top of the loop.
        """
        steps = self._steps_to_start
        if steps is None or self._iteration_lengths[0] == 1:
            return None
        return steps == 0

    @property
    def is_start_ahead(self) -> bool:
        """Whether an iteration start is expected before the script computes its next step."""
        return self._steps_to_start == 0 and not self._has_passed_start

    def state_dict(self) -> dict[str, object]:
        return {
            "lengths": self._iteration_lengths,
            "since": self._steps_since_start,
            "is_between": self._began_mid_iteration,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the donor's counts, if it has any."""
        self._iteration_lengths = list(state.get("lengths", ()))
        self._steps_since_start = state.get("since", 0)
        self._donor_began_mid_iteration = state.get("is_between", False)


def _current_stack() -> _Stack:
    """Return the current line of each function on the stack.

    The innermost line is not enough: a helper may be called from the condition and from elsewhere.
    """
    # Skip this function and `is_condition`, which calls it from two different lines.
    return tuple((it.f_code, line) for it, line in traceback.walk_stack(sys._getframe(2)))
