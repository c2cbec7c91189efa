"""Guesses where the iterations begin in a script that uses none of Everstep's loops.

A restarted group begins at the top of its loop, so it must join when the others are there too. Each
worker infers that place from calls such as `zero_grad()`, and tells the state machine that tracks
its loop (core/loop/machine.py). A *draw* is a request for a batch from our sampler or loader.

Joiners are let in at the vote that seems to end an iteration, and their transfer of state starts
when the next step begins. So if the script is about to reach an iteration start
(iteration_starts.py), a step with a transfer is deferred until there.

A script may also reduce between its steps, such as a loss for its log, which a joiner would miss.
Then `top.decides_entry` is true, and joiners are let in by an *entry vote* instead: an extra vote
at the top of the loop, which commits nothing. While a group is evicted, `machine.takes_part` is
false, and its script runs on without reductions or votes until `machine.may_rejoin()`.
"""

from typing import Any

from everstep.core.loop.kinds import NO_LOOP
from everstep.core.loop.machine import Belief
from everstep.replica_groups.engine.loop.guessed_loop.iteration_starts import IterationStarts
from everstep.replica_groups.engine.loop.guessed_loop.loop_top import LoopTop, Start
from everstep.replica_groups.engine.loop.guessed_loop.optimizer_order import OptimizerOrder
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener, Order
from everstep.replica_groups.engine.loop.script_loop import Call, Line, ScriptLoop
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.registry import Registry

_LET_IN_MID_ITERATION = "it was admitted before the end of an iteration"


class Guesser(Listener):
    """Infers the iteration boundaries from one script's calls, on the training thread."""

    order = Order.LOOP

    def __init__(self, loop: ScriptLoop, participant: Participant, registry: Registry) -> None:
        self._loop = loop
        self._machine = loop.machine
        self._participant = participant
        self._optimizers = registry.wrapped_optimizers
        # These three find out where an iteration ends.
        self.top = LoopTop()
        self.optimizer_order = OptimizerOrder()
        self.iteration_starts = IterationStarts()
        self._has_made_step = participant.commits > 0
        # The line of the script's first `zero_grad()`, if that call came before the first step.
        self._top_of_loop: Line | None = None
        # The latest vote has admitted joiners, who wait for the next step to begin.
        self._are_joiners_waiting = False
        # The result of the latest step says that this group is evicted. If the group finds out
        # between two votes, this flag does not show that until the next step has a result.
        self._was_evicted = False
        # A forward pass or `zero_grad()` would have begun the step, but that was put off until the
        # script's next iteration start.
        self._awaits_start = False
        # That start has not come, so the group takes no part in one step.
        self._misses_one_step = False

    def state_dict(self) -> dict[str, object]:
        return {
            "turns": self.optimizer_order.state_dict(),
            "entrances": self.iteration_starts.state_dict(),
            "loop_top": self.top.state_dict(),
        }

    def take_over(self, state: dict[str, Any]) -> None:
        """Load what earlier processes have learned of the script's loop."""
        if "turns" not in state:
            return
        self.optimizer_order.load_state_dict(state["turns"])
        self.top.load_state_dict(state.get("loop_top"))
        if "entrances" in state:
            self.iteration_starts.load_state_dict(state["entrances"])
        self._tell_machine()

    def session_begins(self) -> None:
        """Forget any transfer that is still due from an earlier start of the Manager."""
        self._are_joiners_waiting = False
        self._was_evicted = False
        self._awaits_start = False

    @property
    def _is_in_charge(self) -> bool:
        """Whether the boundaries must be guessed, since none of our loops reports them."""
        return self._machine.kind is NO_LOOP

    def _tell_machine(self) -> None:
        if not self._is_in_charge:
            return
        self.optimizer_order.add_all(self._optimizers)
        self.top.optimizer_order.add_all(self._optimizers)
        self._machine.believe(
            Belief(self.ends_iteration(), self.top.decides_entry, self._may_join_again)
        )

    def ends_iteration(self) -> bool:
        """Return whether an iteration of the script's loop ends with the most recent step.

        The most recent step is the one that `before_vote` has counted, even if its vote is still to
        come. The iteration starts give the answer if they can. Otherwise it comes from the order in
        which the optimizers step. Neither is asked if the script reduces between its steps, and the
        top of its loop is known.
        """
        if self.top.decides_entry:
            return self.top.admits_joiners
        by_starts = self.iteration_starts.ends_iteration()
        return self.optimizer_order.ends_iteration() if by_starts is None else by_starts

    @property
    def _may_join_again(self) -> bool:
        return self.top.is_between_iterations if self.top.decides_entry else self.ends_iteration()

    # ---- the calls of the script's that may start an iteration

    def script_calls(self, call: Call, line: Line | None) -> None:
        self._tell_machine()
        match call:
            case Call.START_STEP:
                self._reach(Start.START_STEP)
            case Call.DRAW:
                self._reach(Start.DRAW)
            # Everstep itself begins a step here, for example before it hands out a batch.
            case Call.WORK:
                self._awaits_start = False
                if not self._participant.has_open_step:
                    self.iteration_starts.note_start()
            case Call.CURRENT_STEP:
                self._at_current_step()
            case Call.ZERO_GRAD:
                self._loop.end_reductions()
                if self._is_top_of_loop(line):
                    self._begin_unless_start_follows()
            case Call.FORWARD:
                self._begin_unless_start_follows()
                if not self._awaits_start:
                    self.iteration_starts.note_forward()
            case Call.REDUCTION:
                self._stop_awaiting_start()

    def _at_current_step(self) -> None:
        """Start an iteration if the call is a loop's condition: `while current_step() < n`."""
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
                self._begin_step()

    def _reach(self, start: Start) -> None:
        """Let waiting joiners in, if this call is the top of the loop (loop_top.py)."""
        machine = self._machine
        done = machine.since_vote
        # A step with gradients stays open: the script may accumulate.
        if done.has_gradients:
            return
        # After a forward pass the script may be prefetching. But a single group may make a pass of
        # its own, and must still hold the vote that the others hold.
        may_prefetch = done.has_forward and not machine.is_entry_vote_due
        if not self.top.arrive(start, has_reduced=done.has_reduction, may_prefetch=may_prefetch):
            return
        self._tell_machine()
        self._loop.hold_entry_vote_if_due()
        if start is Start.DRAW or not machine.takes_part:
            # Elsewhere this group may have skipped a backward pass that the others make.
            self._loop.end_reductions(is_between_iterations=start is Start.DRAW)
        self.top.leave()
        machine.boundary_passed()
        self._tell_machine()
        if self.top.decides_entry and self._may_join_again:
            machine.may_rejoin()

    def _begin_step(self) -> None:
        self._awaits_start = False
        self._loop.begin_step()

    def _begin_unless_start_follows(self) -> None:
        """Begin the step, unless a transfer of state is due and an iteration start is ahead.

        Before that iteration start the model may hold temporary weights, which a joiner must not
        get. A script may swap in an average of the weights to draw a picture, for example.
        """
        if self.iteration_starts.is_start_ahead and self._is_transfer_due:
            self._awaits_start = True
            self._machine.defer()
        else:
            self._begin_step()

    @property
    def _is_transfer_due(self) -> bool:
        """Whether the next step begins with a transfer of state, from or to this group."""
        if self._are_joiners_waiting or self._was_evicted:
            return True
        return self._participant.finds_itself_evicted

    def _is_top_of_loop(self, place: Line | None) -> bool:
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

    def _stop_awaiting_start(self) -> None:
        """The script is about to reduce or vote, so an awaited iteration start has not come.

        A group that has waited to send its state begins the step now, since the other members need
        it. If it has been evicted since the vote, stale_gradients.py guards the step. A group that
        has waited to receive the state must not do so in the middle of a pass.
        """
        if not self._awaits_start:
            return
        self._awaits_start = False
        has_waited_to_send = self._are_joiners_waiting and not self._was_evicted
        if not has_waited_to_send and self._machine.takes_part:
            self._misses_one_step = True
            self._machine.note_evicted()

    # ---- the engine's events

    def before_step_begins(self) -> None:
        """Any transfer that is due begins with the step."""
        if self._is_in_charge and self._machine.takes_part:
            self._awaits_start = False
            self._are_joiners_waiting = False
            self._was_evicted = False
            self.iteration_starts.step_begins()

    def step_begun(self) -> None:
        if self._is_in_charge and self.iteration_starts.declines_entry():
            self._participant.drop_out_if_learner(_LET_IN_MID_ITERATION)

    def before_vote(self, step_kind: str) -> None:
        if self._is_in_charge:
            self.iteration_starts.step_made()
            self._has_made_step = True
            self.optimizer_order.take(step_kind)
            self._tell_machine()

    def step_decided(self, step: DecidedStep) -> None:
        """Let the group rejoin if the iteration has ended, and note whether a transfer is due."""
        if not self._is_in_charge:
            return
        self.top.step_decided(step.step_kind)
        self._tell_machine()
        if self._misses_one_step or self._may_join_again:
            self._machine.may_rejoin()
        self._misses_one_step = False
        self._are_joiners_waiting = step.result.lets_in
        self._was_evicted = step.result.is_left_out
