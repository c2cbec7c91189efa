"""Decides whether a step may begin at this place of the script's loop, or has to wait.

This takes the place of engine/loop/gate.py. It lets joiners in at the vote that seems to end an
iteration. Their transfer of state starts when the next step begins. So it holds a step back in two
cases:

- The group *awaits an iteration start* (iteration_starts.py). It has to send or receive the state,
  and its script is about to reach that call. The step begins there.
- The group sits out, since it was left out in the middle of an iteration.
"""

from types import CodeType
from typing import Any, Protocol

from everstep.compat.guessed_loop.iteration_starts import IterationStarts
from everstep.compat.guessed_loop.loop_top import LoopTop, Start
from everstep.compat.guessed_loop.optimizer_order import OptimizerOrder
from everstep.engine.loop.gate import Stance
from everstep.engine.loop.guessing import GuessingGate
from everstep.engine.participant import Participant
from everstep.engine.reductions.step_result import StepResult
from everstep.engine.step_so_far import StepSoFar


class Loop(Protocol):
    """These are the ScriptLoop's (engine/script_loop.py)."""

    step_so_far: StepSoFar

    def be_in_step(self) -> None: ...

    def hold_entry_vote(self) -> bool: ...

    def skip_open_step(self) -> None: ...


class GuessedGate(GuessingGate):
    """Follows one script's loop, and holds its steps back. Only the training thread uses it."""

    def __init__(self, loop: Loop, participant: Participant) -> None:
        super().__init__()
        self._loop = loop
        self._participant = participant
        # These three find out where an iteration ends.
        self.top = LoopTop()
        self.optimizer_order = OptimizerOrder()
        self.iteration_starts = IterationStarts()
        self._has_made_step = participant.commits > 0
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

    def add_optimizer(self, name: str) -> None:
        self.top.optimizer_order.add(name)
        self.optimizer_order.add(name)

    def state_dict(self) -> dict[str, object]:
        return {
            "turns": self.optimizer_order.state_dict(),
            "entrances": self.iteration_starts.state_dict(),
            "loop_top": self.top.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.is_entry_vote_due = False
        if "turns" not in state:
            return
        self.optimizer_order.load_state_dict(state["turns"])
        self.top.load_state_dict(state.get("loop_top"))
        if "entrances" in state:
            self.iteration_starts.load_state_dict(state["entrances"])

    def manager_starts(self) -> None:
        """Forget any transfer that is still due from an earlier start of the Manager."""
        self.is_entry_vote_due = False
        self._are_joiners_waiting = False
        self._was_left_out = False
        self.awaits_iteration_start = False

    @property
    def holds_step_back(self) -> bool:
        return self.sits_out or self.awaits_iteration_start

    def stance(self) -> Stance:
        return Stance(self.ends_iteration(), holds_joiners=False)

    def ends_iteration(self) -> bool:
        """Return whether an iteration of the script's loop ends with the most recent step.

        The most recent step is the one that `step_made` has counted, even if its vote is still to
        come. The iteration starts give the answer if they can. Otherwise it comes from the order in
        which the optimizers step. Neither is asked if the script reduces between its steps, and the
        top of its loop is known.
        """
        if self.top.decides_entry:
            return self.top.admits_joiners
        by_starts = self.iteration_starts.ends_iteration()
        return self.optimizer_order.ends_iteration() if by_starts is None else by_starts

    def needs_entry_vote(self) -> bool:
        """Return whether only a vote at the top of the loop lets joiners in."""
        return self.top.decides_entry

    def may_end_iteration(self) -> bool:
        return self.needs_entry_vote() or self.ends_iteration()

    @property
    def _may_join_again(self) -> bool:
        return self.top.is_between_iterations if self.top.decides_entry else self.ends_iteration()

    # ---- the calls of the script's that may start an iteration

    def at_start_step(self) -> None:
        self._reach(Start.START_STEP)

    def at_draw(self) -> None:
        self._reach(Start.DRAW)

    def at_current_step(self) -> None:
        """This is an iteration start in a loop's condition, as in `while current_step() < 1000`."""
        participant = self._participant
        is_top_ahead = self.top.is_ahead
        may_be_start = is_top_ahead or not participant.has_open_step
        if not may_be_start or not self.iteration_starts.is_condition(is_top_ahead=is_top_ahead):
            return
        self._reach(Start.CONDITION)
        if not participant.has_open_step:
            self.iteration_starts.note_start()
            # Only a transfer needs the step to begin right here. Otherwise it may begin later.
            if self._is_transfer_due:
                self._loop.be_in_step()

    def at_zero_grad(self, place: tuple[CodeType, int]) -> None:
        if self._is_top_of_loop(place):
            self._begin_unless_start_follows()

    def at_forward(self) -> None:
        self._begin_unless_start_follows()
        if not self.awaits_iteration_start:
            self.iteration_starts.note_forward()

    def _reach(self, start: Start) -> None:
        """Let waiting joiners in, if this call is the top of the loop (loop_top.py)."""
        so_far = self._loop.step_so_far
        # A step with gradients stays open: the script may accumulate.
        if so_far.has_gradients:
            return
        has_reduced = so_far.has_script_reduction
        # After a forward pass the script may be prefetching. But a single group may make a pass of
        # its own, and must still hold the vote that the others hold.
        may_prefetch = so_far.has_forward and not self.is_entry_vote_due
        is_top = self.top.arrive(start, has_reduced=has_reduced, may_prefetch=may_prefetch)
        # Elsewhere this group may have skipped a backward pass that the others make.
        if has_reduced and start is Start.DRAW:
            so_far.is_between_iterations = True
        if not is_top:
            return
        has_voted = self.is_entry_vote_due and self._loop.hold_entry_vote()
        if not has_voted and (start is Start.DRAW or self.sits_out):
            self._loop.skip_open_step()
        self.top.leave()
        self.is_entry_vote_due = False
        if self.top.decides_entry and self._may_join_again:
            self.sits_out = False

    def _begin_unless_start_follows(self) -> None:
        """Begin the step, unless a transfer of state is due and an iteration start is ahead.

        Before that iteration start the model may hold temporary weights, which a joiner must not
        get. A script may swap in an average of the weights to draw a picture, for example.
        """
        if self.iteration_starts.is_start_ahead and self._is_transfer_due:
            self.awaits_iteration_start = True
        else:
            self._loop.be_in_step()

    @property
    def _is_transfer_due(self) -> bool:
        """Whether the next step begins with a transfer of state, from or to this group."""
        if self._are_joiners_waiting or self._was_left_out:
            return True
        return self._participant.finds_itself_left_out

    def _is_top_of_loop(self, place: tuple[CodeType, int]) -> bool:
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

    # ---- before a step begins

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
            self.sits_out = True
            self._steps_to_sit_out = 1
        return False

    def left_out_between_votes(self) -> None:
        """Sit out the rest of the iteration, unless the most recent step has ended it.

        The ScriptLoop calls this when it is about to begin a step, and finds this group left out.
        """
        if not self._may_join_again and not self.sits_out:
            self.left_out_in_vote()

    def step_begins(self) -> None:
        """Note that the step begins, and with it any transfer that is due."""
        self._are_joiners_waiting = False
        self._was_left_out = False
        self.iteration_starts.step_begins()

    def note_start(self) -> None:
        self.iteration_starts.note_start()

    def declines_entry(self) -> bool:
        return self.iteration_starts.declines_entry()

    # ---- at the end of a step

    def step_made(self, turn: str) -> None:
        """Count the step that is about to be decided. `turn` says whose step it is."""
        self.iteration_starts.step_made()
        self._has_made_step = True
        self.optimizer_order.take(turn)

    def step_decided(self, decision: StepResult, turn: str) -> None:
        """Stop sitting out if the iteration has ended, and note whether a transfer is due."""
        self.is_entry_vote_due = decision.is_entry_vote_due
        self.top.step_decided(turn)
        if self.sits_out and self._may_join_again:
            self.sits_out = False
        # `lets_in` says that the vote has admitted joiners.
        self._are_joiners_waiting = decision.lets_in
        self._was_left_out = decision.is_left_out
