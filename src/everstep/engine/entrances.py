"""Finds the place in the script's loop at which a joiner enters and copies the members' state.

A script may change its weights for a moment: it adds noise, or swaps an average in. So the state is
taken over at an *entrance*, where an iteration begins. That is a draw from our sampler or loader,
`start_step()`, `manager.steps()`, or the `current_step()` of a loop's condition.

Only the call stack tells a loop's condition from any other call of `current_step()`. A call before
the process's first forward pass is at the top of the loop, or before the loop. So its stack is
recorded, and later calls with the same stack count as the loop's condition.

An iteration may have several steps, as in PPO. So the steps from one entrance to the next are
counted. If recent iterations had the same count, joiners wait for the next entrance. Otherwise they
enter at `zero_grad()` or at the forward pass.
"""

import enum
import sys
from types import CodeType, FrameType
from typing import Any

from everstep.core.member.replica import HELD_BACK_MAX

# The next entrance is predicted only if the last iterations, up to this many, were equally long.
LENGTHS_KEPT = 3
# At most this many call stacks of `current_step()` are recorded as a loop's condition.
PLACES_MAX = 16
# The maximum number of times that a joiner leaves again because it was let in between entrances.
DECLINES_MAX = 3

_Place = tuple[tuple[CodeType, int], ...]


class _Passage(enum.Enum):
    """What the script has done since the last vote."""

    NOTHING = enum.auto()
    # A forward pass has come first.
    FORWARD = enum.auto()
    # An entrance has followed the forward pass. It may be just a prefetch of the next step's batch.
    FORWARD_THEN_ENTRANCE = enum.auto()
    # The step has begun at an entrance.
    ENTERED = enum.auto()


class Entrances:
    """Follows the entrances that one script passes. Only the training thread uses it."""

    def __init__(self) -> None:
        self._passage = _Passage.NOTHING
        # The script has called `current_step()` from these places before its first forward pass.
        self._conditions: set[_Place] = set()
        # The script has made neither a forward pass with gradients nor a step yet.
        self._is_at_top = True
        # Whether this process's first step began at an entrance. It is None until that step's vote.
        self._has_entrance: bool | None = None
        # How many steps each of the last iterations had, and how many came since the last entrance.
        self._lengths: list[int] = []
        self._since = 0
        # This script has begun the current step without the entrance that its other steps have.
        self._is_between = False
        # The value of `_is_between` on the member from which this group last took the state over.
        self._were_others_between = False
        self._declines = 0

    def is_condition(self) -> bool:
        """Return whether this call of `current_step()` is a loop's condition, and so an entrance.

        Once the step has begun at an entrance, later calls in that step do not count.
        """
        if self._is_at_top:
            if len(self._conditions) < PLACES_MAX:
                self._conditions.add(_place_of_call())
            return True
        if self._passage is _Passage.ENTERED or not self._conditions:
            return False
        return _place_of_call() in self._conditions

    def passed(self) -> None:
        """Note that the script is at an entrance, and has reduced nothing since the last vote."""
        if self._passage is _Passage.NOTHING:
            self._passage = _Passage.ENTERED
        elif self._passage is _Passage.FORWARD:
            self._passage = _Passage.FORWARD_THEN_ENTRANCE

    def forward(self) -> None:
        """Note that a forward pass with gradients begins."""
        self._is_at_top = False
        if self._passage is _Passage.NOTHING:
            self._passage = _Passage.FORWARD
        elif self._passage is _Passage.FORWARD_THEN_ENTRANCE:
            self._passage = _Passage.ENTERED

    def step_begins(self) -> None:
        """Note that the step begins here. A joiner may copy the state now."""
        is_passed = self._passage in (_Passage.ENTERED, _Passage.FORWARD_THEN_ENTRANCE)
        # `_lengths` is empty until the script has completed its first iteration.
        self._is_between = bool(self._has_entrance and self._lengths) and not is_passed

    def declines_entry(self) -> bool:
        """Return whether this joiner should leave the quorum again, and enter at another step.

        The members may have let it in before an extra backward pass that only some steps have. Its
        own script would then stay one pass behind theirs.
        """
        were_between = self._were_others_between
        self._were_others_between = False
        if not were_between or self._declines >= DECLINES_MAX:
            return False
        self._declines += 1
        return True

    def step_made(self) -> None:
        """Count the step that is about to be voted on."""
        has_entered = self._passage is _Passage.ENTERED
        self._passage = _Passage.NOTHING
        self._is_at_top = False
        self._is_between = False
        if self._has_entrance is None:
            self._has_entrance = has_entered
        if not has_entered:
            self._since += 1
            return
        if self._since:
            self._lengths = [*self._lengths, self._since][-LENGTHS_KEPT:]
        self._since = 1

    @property
    def _steps_to_entrance(self) -> int | None:
        """How many more steps come before the next entrance, or None if that is not known."""
        if not self._has_entrance or len(set(self._lengths)) != 1:
            return None
        length = self._lengths[0]
        # Nothing is predicted if this iteration is already longer than the last ones, or if an
        # iteration has HELD_BACK_MAX steps or more, which is the longest that a joiner waits.
        return length - self._since if self._since <= length < HELD_BACK_MAX else None

    def ends_iteration(self) -> bool | None:
        """Return whether the next step begins an iteration, or None if the entrances do not tell.

        It is None if every step has an entrance, since a GAN may draw a batch for each optimizer.
        """
        steps = self._steps_to_entrance
        return None if steps is None or self._lengths[0] == 1 else steps == 0

    @property
    def is_ahead(self) -> bool:
        """Whether the script is expected to pass an entrance before it computes its next step."""
        is_passed = self._passage in (_Passage.ENTERED, _Passage.FORWARD_THEN_ENTRANCE)
        return self._steps_to_entrance == 0 and not is_passed

    def state_dict(self) -> dict[str, object]:
        return {"lengths": self._lengths, "since": self._since, "is_between": self._is_between}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the counts of a group at the same place in its loop. Release 0.2.0 sends none."""
        self._lengths = list(state.get("lengths", ()))
        self._since = state.get("since", 0)
        self._were_others_between = state.get("is_between", False)


def _place_of_call() -> _Place:
    """Return the current line of each function on the stack.

    The innermost line is not enough: a helper may be called from the condition and from elsewhere.
    """
    lines = []
    # Skip this function and `is_condition`, which calls it from two different lines.
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        lines.append((frame.f_code, frame.f_lineno))
        frame = frame.f_back
    return tuple(lines)
