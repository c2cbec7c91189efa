"""Finds where an iteration of the script's loop ends, from the order in which its optimizers step.

A joiner's script starts at the beginning of an iteration. So the members admit a joiner only when
their own scripts are about to begin an iteration too (rule T10 in docs/internals/protocol.md).

Each step is noted as one letter, which is its kind (core/loop/step_kinds.py). An iteration
is the shortest sequence of letters that repeats:

    AAAAABAAAAAB    a GAN's critic makes five steps, and then its generator makes one
    AAA-AAA-        the script reduces a loss for its log after every third step

Wrapped optimizers have the letters from "A" on. The other kinds are:

    -  ONLY_REDUCTIONS  the script has only reduced tensors of its own
    !  BY_SCRIPT        the script has asked for the vote itself, as with `should_commit()`
    ?  ANY_OPTIMIZER    the step was skipped, as by a GradScaler, so its optimizer is unknown
"""

from collections.abc import Iterable
from typing import Any

from everstep.core.loop.step_kinds import ANY_OPTIMIZER as ANY_OPTIMIZER
from everstep.core.loop.step_kinds import BY_SCRIPT as BY_SCRIPT
from everstep.core.loop.step_kinds import FIRST_OPTIMIZER as FIRST_OPTIMIZER
from everstep.core.loop.step_kinds import ONLY_REDUCTIONS as ONLY_REDUCTIONS

# The letters of this many steps are kept. An iteration can be at most half as long.
STEPS_KEPT = 512
# If the kept letters do not repeat, the script may have changed its order. Then only this many of
# the latest are searched.
STEPS_RECENT = 64


class OptimizerOrder:
    """The order in which the optimizers of one script step."""

    def __init__(self) -> None:
        # Each optimizer's letter, by the optimizer's name.
        self._letter_of: dict[str, str] = {}
        # The letter with which an iteration begins, or ANY_OPTIMIZER while that is not known.
        self._first_kind = ANY_OPTIMIZER
        # The letters of the last steps, with the oldest one first.
        self._recent_kinds = ""
        # The steps since the beginning of the first iteration. An iteration ends whenever this is a
        # multiple of its length. `take` lowers the count if the script changes its order.
        self._step_count = 0
        # How many steps an iteration has, or 0 while that is not known.
        self._iteration_length = 0

    def add(self, optimizer: str) -> str:
        """Return the optimizer's letter. A new optimizer with an old name gets the old letter."""
        next_letter = chr(ord(FIRST_OPTIMIZER) + len(self._letter_of))
        return self._letter_of.setdefault(optimizer, next_letter)

    def add_all(self, optimizers: Iterable[str]) -> None:
        for name in optimizers:
            self.add(name)

    def take(self, letter: str) -> None:
        """Note the kind of the current step. Call this before each vote."""
        if self._step_count == 0:
            self._first_kind = letter
        self._recent_kinds = (self._recent_kinds + letter)[-STEPS_KEPT:]
        self._step_count += 1
        self._iteration_length = self._find_length()
        if self._is_at_boundary:
            # Check that the iteration which seems to end here began with the expected letter.
            begins_with = self._recent_kinds[-self._iteration_length]
            if self._first_kind == ANY_OPTIMIZER:
                self._first_kind = begins_with
            elif begins_with not in (self._first_kind, ANY_OPTIMIZER):
                # The script has changed its order. Suppose that its iteration is "AB", but the
                # count says that "BA" was a whole iteration. The real end is still to come. So
                # this step is not counted, and the next step is checked as the end instead.
                self._step_count -= 1

    def ends_iteration(self) -> bool:
        """Return whether the next step begins an iteration, as far as the steps so far tell."""
        if len(self._recent_kinds) == 1:
            # Many scripts reduce the loss after each step, for their log. After only one step it is
            # not known yet whether this script does.
            return False
        known_letters = set(self._recent_kinds) - {ANY_OPTIMIZER}
        has_other_steps = bool(known_letters & {BY_SCRIPT, ONLY_REDUCTIONS})
        has_one_optimizer = len(self._letter_of) < 2 and not has_other_steps
        if has_one_optimizer or known_letters == {BY_SCRIPT}:
            # There is only one kind of step, so each ends an iteration. The exception is a step
            # that seems skipped. Sharpness-aware minimisation, for example, calls backward(),
            # changes the weights temporarily, and calls zero_grad() and backward() again. The first
            # pass then looks like a skipped step, but no joiner may copy the weights after it.
            return not self._recent_kinds.endswith(ANY_OPTIMIZER)
        if len(known_letters) < 2:
            # Only one kind of step has been seen so far, but the script may have a second kind.
            # With two optimizers, for example, "B" may come after "AAAAA". After STEPS_KEPT steps,
            # stop expecting a second kind, so that joiners can get in.
            return len(self._recent_kinds) == STEPS_KEPT
        return self._is_at_boundary

    @property
    def _is_at_boundary(self) -> bool:
        return self._iteration_length > 0 and self._step_count % self._iteration_length == 0

    def _find_length(self) -> int:
        """Return the length of the shortest sequence that the letters repeat, or 0 if none does.

        The sequence has at least two letters, and must have come at least twice: "AABAAB" gives 3.
        """
        from_first_known = self._recent_kinds.lstrip(ANY_OPTIMIZER)
        for letters in (from_first_known, from_first_known[-STEPS_RECENT:]):
            for length in range(2, len(letters) // 2 + 1):
                # Letters repeat every `length` steps if a shift by that much changes nothing.
                if _letters_match(letters[length:], letters[:-length]):
                    return length
        return 0

    def state_dict(self) -> dict[str, object]:
        return {"taken": self._recent_kinds, "first": self._first_kind, "since": self._step_count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the recent steps of a group that is between two iterations, as this one is."""
        self._recent_kinds = state["taken"]
        self._first_kind = state["first"]
        self._step_count = state["since"]
        self._iteration_length = self._find_length()


def _letters_match(one: str, other: str) -> bool:
    """Return whether two strings are equal, where ANY_OPTIMIZER matches any letter."""
    if one == other:
        return True
    if ANY_OPTIMIZER not in one + other:
        return False
    return all(a == b or ANY_OPTIMIZER in (a, b) for a, b in zip(one, other, strict=True))
