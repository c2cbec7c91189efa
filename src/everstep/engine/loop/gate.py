"""Lets groups in at the tops of the script's loop, and nowhere else.

A joiner's script starts at a top, so it must get the state that the members have at theirs. But
joiners are let in by a vote, and at the vote in `optimizer.step()` nobody knows what the script does
next. So that vote puts joiners off, and an *entry vote* at the next top lets them in.

All members must hold an entry vote, or none, and they hear of a joiner at different times. So each
asks for it in the step's header (reductions/header.py), which all read alike whatever fails. The
vote commits nothing, and is not held while nobody waits.

A group that is left out must join again, and it too may get the state only at a top. Until then it
*sits out*: its script goes on, but nothing is reduced or voted on.
"""

from typing import NamedTuple

from everstep.engine.loop.turns import ANY_OPTIMIZER, ONLY_REDUCTIONS
from everstep.engine.reductions.step_result import StepResult

# A group sits out at most this many steps, in case its script repeats a step until that commits.
SIT_OUT_STEPS_MAX = 512
_SITS_OUT = "this group joins the others when its next iteration begins"


class Stance(NamedTuple):
    """What a vote that is cast now does with a proposal. The fields are as in Ballot."""

    ends_iteration: bool
    holds_joiners: bool
    holds_end: bool = False


_AT_TOP = Stance(ends_iteration=True, holds_joiners=False)
_WITHIN = Stance(ends_iteration=False, holds_joiners=True)
_BEFORE_TAIL = Stance(ends_iteration=False, holds_joiners=True, holds_end=True)


class Gate:
    """The ScriptLoop tells it what the script does. It talks to no other group."""

    def __init__(self) -> None:
        self.sits_out = False
        self._steps_to_sit_out = 0
        # The script is on its way to the place of the other groups, and sits out until it is there.
        self.is_behind = False
        # The script has called `es.init_process_group()`. No step begins before its loop does.
        self.awaits_range_loop = False
        self.is_entry_vote_due = False
        # The script is within the call that marks a top, where the entry vote may be held.
        self.is_at_top = False
        self._admits_joiners = False
        # The script has passed a top, and has not voted since.
        self.is_near_top = False
        # An optimizer has stepped since the script last came to where a top may be.
        self.has_stepped = False
        # A stop of the job should wait for the next top, so that a resume need not replay a step.
        self.stops_at_top = False
        self._turn = ONLY_REDUCTIONS

    @property
    def holds_step_back(self) -> bool:
        return self.sits_out or self.awaits_range_loop

    def stance(self) -> Stance:
        if self._admits_joiners:
            return _AT_TOP
        # A validation may take longer than a stop can wait.
        is_step = self._turn != ONLY_REDUCTIONS
        return _BEFORE_TAIL if self.stops_at_top and is_step else _WITHIN

    def needs_entry_vote(self) -> bool:
        return True

    def may_end_iteration(self) -> bool:
        """Return whether the script's own code at an iteration's end may follow the latest step."""
        return True

    # ---- at a top

    def arrive(self, *, admits_joiners: bool) -> None:
        self.is_at_top = True
        self.is_near_top = True
        self._admits_joiners = admits_joiners

    def leave(self) -> None:
        self.is_at_top = False
        self._admits_joiners = False
        self.is_entry_vote_due = False
        self.has_stepped = False
        self.sits_out = False

    def set_behind(self, is_behind: bool) -> None:
        self.is_behind = is_behind
        self.sits_out = is_behind

    # ---- around a vote

    def left_out_between_votes(self) -> None:
        if not self.is_near_top and not self.sits_out:
            self.left_out_in_vote()

    def left_out_in_vote(self) -> None:
        self.sits_out = True
        self._steps_to_sit_out = SIT_OUT_STEPS_MAX

    def step_made(self, turn: str) -> None:
        """Note whose step is about to be decided."""
        self._turn = turn

    def sit_step_out(self, known_step: int) -> StepResult:
        """Return a result without a vote. `known_step` is the job's step, as far as it is known."""
        if not self.is_behind:
            self._steps_to_sit_out -= 1
            self.sits_out = self._steps_to_sit_out > 0
        return StepResult(
            committed=False,
            step=known_step,
            participants=0,
            why=_SITS_OUT,
            is_left_out=not self.is_behind,
        )

    def step_decided(self, decision: StepResult, turn: str) -> None:
        self.is_entry_vote_due = decision.is_entry_vote_due
        self.is_near_top = self.is_at_top
        if turn != ONLY_REDUCTIONS:
            # The vote on a skipped step may come in the middle of the next one.
            self.has_stepped = turn != ANY_OPTIMIZER
