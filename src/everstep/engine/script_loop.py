"""The places in a script's loop at which Everstep is called, and what each means for the step.

A step of the native loop comes here in this order:

    reach_top               the loop yields: waiting groups are let in (loop/gate.py)
    start_step              the step begins: a checkpoint is written, or the state is transferred
    zero_grad, begin_step_for_forward, before_reduction
                            these begin a step that does not follow a top, as PPO's second one
    step_made, step_decided before and after the vote

Outside of Everstep's loops there are no tops. compat/guessed_loop/ then stands in for the gate.
"""

import contextlib
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any

from everstep.collectives.torch_private.backward import backward_pass_id
from everstep.collectives.torch_private.tracing import untraced
from everstep.core.member.learners import Setback
from everstep.core.member.proposals import JOINER_WAIT_STEPS_MAX
from everstep.engine.advice import SkipReason
from everstep.engine.guesses import Guesses
from everstep.engine.last_lines import LastLines
from everstep.engine.loop.cursor import Cursor
from everstep.engine.loop.gate import Gate
from everstep.engine.loop.guessing import GuessingGate
from everstep.engine.loop.own_count import OwnCount
from everstep.engine.loop.own_data import warn_of_unknown_position
from everstep.engine.loop.place import Offset, Tops, place_in
from everstep.engine.loop.stale_gradients import StaleGradients
from everstep.engine.loop.turns import ANY_OPTIMIZER, FIRST_OPTIMIZER, ONLY_REDUCTIONS
from everstep.engine.participant import Participant
from everstep.engine.reductions.step_result import StepResult
from everstep.engine.rescue.rescuing import Rescuing
from everstep.engine.session import Session
from everstep.engine.state.live_state import LiveState
from everstep.engine.state.wrapped_modules import WrappedModules
from everstep.engine.step.stepper import Stepper
from everstep.engine.step_so_far import StepSoFar
from everstep.engine.suspects.inquest import Inquest
from everstep.errors import ConfigError, GroupFailed
from everstep.settings.config import JoinMode

# One iteration may leave gradients over by chance, as the last one of an epoch does.
MISSED_TOPS_MAX = 2
_HAS_NO_TOPS = (
    "each iteration of this loop begins with gradients left over from the one before, so a group "
    "that returns cannot join there. Call optimizer.step() after the iteration's last backward()"
)
_LET_IN_MID_ITERATION = "the others have let it in before the end of an iteration"
_NEEDS_RANGE_LOOP = (
    "after es.init_process_group(), train within `for epoch in manager.epochs(start, stop):` or "
    "`for step in manager.steps(start, stop):`. That loop tells a group that returns where the "
    "others are (`everstep help convert`)"
)
_HAS_LOST_PLACE = (
    "the other groups have continued without this one in the middle of its loop. It exits, so that "
    "its script neither uses nor saves outdated weights, and joins them again after its restart"
)


class ScriptLoop:
    """Follows one script's loop, for as long as its Manager lives, on the training thread."""

    def __init__(
        self,
        participant: Participant,
        live_state: LiveState,
        modules: WrappedModules,
        rescuing: Rescuing,
        inquest: Inquest,
        last_lines: LastLines,
        *,
        join_mode: JoinMode,
        decide: Callable[..., StepResult],
    ) -> None:
        """`decide` is `Engine.decide`, for the steps that the script leaves without a vote."""
        self._participant = participant
        self._live_state = live_state
        self._registry = live_state.registry
        self._modules = modules
        self._rescuing = rescuing
        self._inquest = inquest
        self._last_lines = last_lines
        self._join_mode = join_mode
        self._decide = decide
        self.step_so_far = StepSoFar()
        self.own_count = OwnCount()
        self.stale_gradients = StaleGradients(live_state)
        # The script's loader has a position that a restarted process lacks, and nobody has said so.
        self.may_warn_of_position = True

        # Everstep's loops that the script is within, and the one of them that marks the tops.
        self._open_loops: list[Tops] = []
        self.tops = Tops.NONE
        self._own_gate = Gate()
        self.gate = self._own_gate
        # A top comes every few steps at most, so a checkpoint or a stop can wait for one.
        self.has_frequent_tops = False
        # The script's first step has had a `zero_grad()` before its forward pass.
        self._clears_first: bool | None = None
        # A checkpoint is due, and waits for the next top or forward pass.
        self._saves_at_top = False
        # The latest entry vote has let joiners in.
        self._has_let_in = False
        # `LiveState.loads` when this group entered the job in a range loop, or None before that.
        self.loads_at_entry: int | None = None

        self.cursor = Cursor(live_state, self._unchanged_parts)
        self._guesses = Guesses(self, participant, live_state)
        # The kinds of loops whose iterations have proved not to begin at tops in this script.
        self._without_tops: set[Tops] = set()
        self._commits_since_top = 0
        # Iterations in a row that have stepped, and have left gradients for the next one.
        self._missed_tops = 0

    def session_begins(self, session: Session) -> None:
        self._own_gate.is_entry_vote_due = False
        if self._guesses.gate is not None:
            self._guesses.gate.manager_starts()
        if session.can_run_along and self._join_mode is not JoinMode.WAIT:
            # If the job is running already, the first forward pass fetches the job's weights.
            session.recovery.catch_up.first_weights.watch_forward_passes()

    # ---- whether the loop is fit for joiners that run along

    def prefer_running_along(self) -> None:
        """Let groups run along, unless a mode is chosen: the script is known to be fit for it."""
        if self._join_mode is JoinMode.UNCHOSEN:
            self._join_mode = JoinMode.RUN_ALONG
            if self._participant.is_running and self._participant.has_ever_begun:
                self._participant.session.stepper.along.allow_after_joining()

    def belongs_to_trainer(self) -> None:
        """Note that the loop is a trainer's, whose integration knows that a step may not count."""
        self.prefer_running_along()
        self._last_lines.is_of_trainer = True

    def follows_job(self) -> None:
        """Note that the script's loop ends where the job does."""
        self.own_count.follows_job()

    def note_count_is_read(self) -> None:
        """Note that the script has asked for the job's step or epoch."""
        self.own_count.has_asked = True

    def may_break_by_own_count(self) -> None:
        self.own_count.may_break = True

    def forbid_running_along(self) -> None:
        """Make the members wait for each joiner. Call this before the first step."""
        self._join_mode = JoinMode.WAIT

    # ---- which loop marks the tops

    @contextlib.contextmanager
    def within(self, tops: Tops) -> Iterator[None]:
        """Mark the life of one of Everstep's loops."""
        self.open_loop(tops)
        try:
            yield
        finally:
            self._open_loops.remove(tops)
            self._choose_tops()

    def open_loop(self, tops: Tops) -> None:
        self._open_loops.append(tops)
        self._choose_tops()

    def _choose_tops(self) -> None:
        tops = max(self._open_loops, key=list(Tops).index, default=Tops.NONE)
        if tops in self._without_tops:
            tops = Tops.NONE
        if tops is self.tops:
            return
        self.tops = tops
        self.has_frequent_tops = tops in (Tops.DRAWS, Tops.STEPS)
        self.gate = self._own_gate
        if tops is Tops.NONE and self._guesses.gate is not None:
            self.gate = self._guesses.gate
        self.gate.is_entry_vote_due = False
        self.gate.stops_at_top = False

    def _guess(self) -> GuessingGate:
        """Return the gate for a script outside of Everstep's loops, and make it first if need be."""
        gate = self.gate = self._guesses.make_gate()
        return gate

    def add_optimizer(self, name: str) -> str:
        """Note a wrapped optimizer that has been registered, and return the letter of its turns."""
        self._guesses.add_optimizer(name)
        return chr(ord(FIRST_OPTIMIZER) + list(self._registry.wrapped_optimizers).index(name))

    # ---- a top

    def take_top(self) -> bool:
        """Return whether this beginning of an iteration is a top. Call this once at each."""
        gate = self._own_gate
        is_first_since_step = gate.has_stepped
        gate.has_stepped = False
        if self.step_so_far.has_gradients:
            if is_first_since_step:
                self._miss_top()
            return False
        self._missed_tops = 0
        replay = self.cursor.replay
        if replay is not None and replay.repeats_steps and self.tops is Tops.RANGE:
            return False
        return is_first_since_step or not self._modules.are_used

    def _miss_top(self) -> None:
        """Keep groups from waiting in silence for a top that never comes."""
        self._missed_tops += 1
        if self._missed_tops != MISSED_TOPS_MAX:
            return
        if self.tops is not Tops.RANGE:
            self._leave_tops_to_guesses()
        elif self._participant.is_main():
            self._participant.session.runtime.log.warning(_HAS_NO_TOPS)

    def _leave_tops_to_guesses(self) -> None:
        self._without_tops.add(self.tops)
        self._choose_tops()

    def reach_top(self, *, must_vote: bool = False) -> None:
        """Let waiting groups in. The caller has updated `place`, and then calls `start_step`."""
        gate = self._own_gate
        so_far = self.step_so_far
        admits_joiners = True
        if self._guesses.rhythm is not None and self.cursor.offset.steps:
            has_all_turns = self.tops is Tops.STEPS and self.cursor.offset.steps > 1
            admits_joiners = self._guesses.rhythm.admits_joiners() or has_all_turns
        self.cursor.pass_top(self.tops)
        self._commits_since_top = 0
        gate.arrive(admits_joiners=admits_joiners)
        so_far.is_between_iterations |= so_far.has_script_reduction and self.tops is not Tops.RANGE
        gate.is_entry_vote_due |= must_vote
        if self._saves_at_top:
            self._save_postponed()
        has_voted = gate.is_entry_vote_due and self.hold_entry_vote()
        # In a range loop, the script's reductions wait for the vote on its next step.
        if not has_voted and so_far.has_script_reduction and self.tops is not Tops.RANGE:
            self.skip_open_step()
        gate.leave()
        if has_voted and self._has_let_in:
            # The state is served when a step begins, and none may follow a loop's last top.
            self.be_in_step()

    def hold_entry_vote(self) -> bool:
        """Hold the vote, and return True. If this group joins again here instead, none is due."""
        self.save_after_epoch()
        self.get_ready()
        if not self.gate.is_entry_vote_due:
            return False
        self.step_so_far.is_between_iterations = True
        turn = ANY_OPTIMIZER if self.step_so_far.has_gradients else ONLY_REDUCTIONS
        self._has_let_in = self._decide(SkipReason.BETWEEN_STEPS.value, turn).lets_in
        return True

    def reach_draw(self) -> None:
        """Note that a sampler or loader of ours is about to hand out a step's first batch."""
        if self.tops is Tops.NONE:
            self._guess().at_draw()
        elif self.tops is Tops.DRAWS:
            is_same_top = self.gate.is_near_top and not self.step_so_far.has_script_reduction
            if not is_same_top and self.take_top():
                self.reach_top()
        elif self.step_so_far.has_script_reduction and not self.step_so_far.has_gradients:
            self.step_so_far.is_between_iterations |= self.tops is Tops.STEPS

    # ---- the loop's part of the state

    def state_dict(self) -> dict[str, object]:
        return {**self._guesses.state_dict(), "place": self.cursor.place.state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # A group that takes the state over has been let in, so the others have held that vote.
        self._own_gate.is_entry_vote_due = False
        self._guesses.load_state_dict(state)
        place = place_in(state)
        place.is_manned &= not self._live_state.is_from_checkpoint
        # The state of a script without a range loop does not move this one's.
        if place.ranges or self.tops is not Tops.RANGE:
            self.cursor.move_to(place)

    def _unchanged_parts(self) -> set[str]:
        return {"everstep", *self._modules.names, *self._live_state.positions.sources}

    def script_ends(self, *, is_interrupted: bool) -> None:
        """Settle what the last checkpoint holds."""
        if self.cursor.replay is not None:
            self.cursor.end_replay()
        elif not is_interrupted and self.tops is not Tops.RANGE:
            self.cursor.pass_top(self.tops)

    # ---- a step begins
    #
    # `be_in_step` is the method that begins a step. The others here stand for places in the
    # script's loop, and call `be_in_step` if the step should begin at that place.

    def resume_script_at(self, step: int) -> None:
        """Note that the script has loaded the state of this step itself. Call this before joining."""
        session = self._participant.session
        if step > session.recovery.held.scripts_step:
            session.recovery.held.script_has_loaded(step)
            self._participant.resume_at(step)

    def check_keeps_place(self, *, is_left_out: bool = False) -> None:
        """Raise GroupFailed if this group has lost the job's state within a range loop."""
        loads_at_entry = self.loads_at_entry
        if loads_at_entry is None:
            return
        has_lost_state = is_left_out or self._participant.session.stepper.has_no_lineage
        if has_lost_state or self._live_state.loads != loads_at_entry:
            raise GroupFailed(_HAS_LOST_PLACE)

    def mark_start(self) -> None:
        """The script calls `manager.start_step()`."""
        if self.tops is Tops.NONE:
            self._guess().at_start_step()
        self.start_step()

    def start_step(self) -> None:
        """Begin a step at a top, or at another place where the script's state is complete."""
        session = self._participant.session
        if self.tops is Tops.NONE and not self._participant.has_open_step:
            self._guess().note_start()
        if session.stepper.postpones_checkpoint and not self._saves_at_top:
            session.stepper.save_postponed_checkpoint()
        self.get_ready()
        self._rescuing.give_way()
        if self.cursor.is_place_new and self.cursor.place.tops is self.tops is not Tops.RANGE:
            self.cursor.take_up(self.tops)

    def get_ready(self) -> None:
        """Begin a step, and hold its inquiry if one is due."""
        self.be_in_step()
        if self._inquest.has_work and not self.gate.holds_step_back:
            self._participant.session.stepper.get_ready()

    def current_step(self) -> int:
        """Return the job's step. If the script has an optimizer, join the job to learn it."""
        is_yet_to_join = self._participant.is_running and not self._participant.has_ever_begun
        if is_yet_to_join and self._registry.wrapped_optimizers:
            self.be_in_step()
        return self._participant.known_step()

    def ask_current_step(self) -> int:
        """The script calls `manager.current_step()`."""
        self.own_count.has_asked = True
        if self.tops is Tops.NONE and self._participant.is_running:
            self._guess().at_current_step()
        return self.current_step()

    def begin_step_for_forward(self) -> None:
        """Begin the step for a forward pass with gradients, unless the gate holds the step back."""
        if self.tops is Tops.NONE:
            gate = self._guess()
            gate.at_forward()
            is_in_step = not gate.awaits_iteration_start
        else:
            is_in_step = not self.gate.awaits_range_loop
            self._clears_first = bool(self._clears_first) if is_in_step else None
            self._begin_within_iteration()
        self.stale_gradients.forward_begins()
        if is_in_step:
            self.step_so_far.has_forward = True
            if self.cursor.is_with_script:
                self.cursor.place.is_amid_step = True

    def zero_grad(self, line: tuple[CodeType, int]) -> None:
        """End a step that `step()` has not ended, and perhaps begin one. `line` has the call."""
        so_far = self.step_so_far
        # In a range loop, the script's reductions wait for the vote on its next step.
        if so_far.has_gradients or (so_far.has_script_reduction and self.tops is not Tops.RANGE):
            self.skip_open_step()
        if self.tops is Tops.NONE:
            self._guess().at_zero_grad(line)
        elif self._clears_first is not False and not self.gate.awaits_range_loop:
            # A script that clears after `step()` may update its average only then.
            self._clears_first = True
            self._begin_within_iteration()

    def _begin_within_iteration(self) -> None:
        if self._saves_at_top:
            self._save_postponed()
        self.be_in_step()

    def _save_postponed(self) -> None:
        self._saves_at_top = False
        self.save_after_epoch()

    def before_reduction(self, *, is_of_backward: bool = False) -> None:
        """The script is about to reduce or vote."""
        # Within a backward pass nothing may be loaded.
        if self.cursor.replay is not None and not is_of_backward:
            self.cursor.check_replay()
        if self.tops is Tops.NONE:
            if self._guess().give_up_iteration_start():
                self.be_in_step()
            return
        if self.gate.awaits_range_loop:
            raise ConfigError(_NEEDS_RANGE_LOOP)
        if self.cursor.offset.steps and self.has_frequent_tops and not self.gate.is_at_top:
            self.gate.stops_at_top = self._live_state.has_checkpointer
        if not self._participant.session.stepper.is_in_step:
            self.be_in_step()

    def be_in_step(self) -> None:
        """Begin a step. If necessary, first join, fetch the state, and enter the quorum.

        If a step has already begun, this only loads the job's state into parts that the script has
        registered late. While this group sits out, no step begins.
        """
        session = self._participant.session
        stepper = session.stepper
        gate = self.gate
        if gate.awaits_range_loop or gate.is_behind:
            return
        replay = self.cursor.replay
        if replay is not None and not replay.goal.is_amid_step and backward_pass_id() < 0:
            self.cursor.check_replay()
        guessed = self._guesses.gate if self.tops is Tops.NONE else None
        if guessed is not None:
            guessed.awaits_iteration_start = False
        is_new_step = not stepper.is_in_step
        if is_new_step:
            self._prepare_step(session)
        if gate.sits_out:
            return
        if guessed is not None:
            guessed.step_begins()
        if is_new_step:
            self._begin_step(session)
            if guessed is not None and guessed.declines_entry() and stepper.along.is_learner:
                stepper.along.step_aside(_LET_IN_MID_ITERATION, Setback.LATE)
        self._live_state.load_late()
        self._note_state_between_steps(stepper)

    def _prepare_step(self, session: Session) -> None:
        """Get ready to join, or tell the gate if this group has lost its place."""
        self.check_keeps_place()
        if not session.stepper.has_ever_begun:
            session.stepper.along.choose(
                self._join_mode if session.can_run_along else JoinMode.WAIT
            )
            for optimizer in self._registry.wrapped_optimizers.values():
                optimizer.prepare()
        elif session.finds_itself_left_out:
            self.gate.left_out_between_votes()
        elif self._rescuing.has_left_with_changed_weights:
            # Let the script finish its iteration, which restores the weights for the last save.
            self.gate.left_out_between_votes()

    def _begin_step(self, session: Session) -> None:
        stepper = session.stepper
        # `begin` may wait for long, and may replace the state. So this comes before and after it.
        self._note_state_between_steps(stepper)
        stepper.begin()
        self.check_keeps_place()
        self._participant.main_rank.step_begun(session.runtime, stepper.current_beginning())

    def note_state(self) -> None:
        """Note that the script's weights are those of the last step, before it may swap others in."""
        self._note_state_between_steps(self._participant.session.stepper)

    def _note_state_between_steps(self, stepper: Stepper) -> None:
        if self._saves_at_top or not stepper.postpones_checkpoint:
            self._rescuing.between_steps()

    # ---- a step ends

    @property
    def has_begun_batch(self) -> bool:
        """Whether a module was trained, or something was reduced, since the last vote."""
        return self._participant.has_open_step or self._modules.are_used

    def hand_out_batch(self, number: int, *, are_more_to_come: bool) -> None:
        """Note the number of a batch within its step. While more come, `backward()` accumulates."""
        self.step_so_far.batches_handed_out = number
        self.step_so_far.has_more_batches = are_more_to_come

    def end_batches(self) -> None:
        """Average the accumulated gradients now, in case the last batch had no backward pass."""
        # A script may iterate over the batches without training on any, as `list(batches)` does.
        if self.has_begun_batch:
            self._modules.average_gradients()

    def skip_open_step(self) -> None:
        """Vote no on a step that has reductions but no vote yet, so that a new step can begin.

        That happens if a GradScaler skips `step()`, or if a script reduces between its steps.
        """
        so_far = self.step_so_far
        has_reduced = so_far.has_script_reduction or so_far.has_gradients
        # While this group sits out, its reductions are dropped, so no step is ever open. Call
        # `decide` all the same, since the gate counts the steps to find the end of the iteration.
        has_dropped_reductions = self.gate.sits_out and has_reduced
        if not self._participant.has_open_step and not has_dropped_reductions:
            return
        if so_far.has_gradients:
            self._decide(objection=SkipReason.SKIPPED.value, turn=ANY_OPTIMIZER)
        else:
            # In a range loop all ranks make the same passes, as they must under torch's DDP.
            so_far.is_between_iterations |= self.tops is Tops.RANGE
            self._decide(objection=SkipReason.BETWEEN_STEPS.value, turn=ONLY_REDUCTIONS)

    def step_made(self, turn: str) -> None:
        """Count the step that is about to be decided. `turn` says which optimizer's it is."""
        self.gate.step_made(turn)
        participant = self._participant
        if turn != ONLY_REDUCTIONS:
            has_several = len(self._registry.wrapped_optimizers) > 1
            if has_several and self.tops in (Tops.DRAWS, Tops.STEPS):
                self._guesses.follow_rhythm(turn)
            if self.may_warn_of_position:
                self.may_warn_of_position = False
                session = participant.session
                steps = (participant.known_step(), session.recovery.held.scripts_step)
                warn_of_unknown_position(*steps, self._live_state.positions, session.runtime)
        if not self.own_count.is_done:
            self.own_count.step_made(participant.known_step(), participant.session.runtime)

    def step_decided(self, decision: StepResult, turn: str, *, has_drawn: bool) -> None:
        """Forget the step, now that every part of the script has been told of its outcome."""
        self.stale_gradients.step_decided()
        self.step_so_far = StepSoFar()
        if self.gate.is_behind or self.gate.is_at_top:
            return
        if self.cursor.is_place_new:
            self.cursor.take_up(self.tops)
        if self.tops is Tops.NONE:
            self.cursor.place.tops = Tops.NONE
        elif turn != ONLY_REDUCTIONS:
            self.cursor.pass_step()
        if self.tops is Tops.DRAWS and decision.committed:
            self._check_draws(has_drawn=has_drawn)
        if decision.saves and self.has_frequent_tops:
            # The script's reductions for its log would begin the next step before the top.
            self._saves_at_top = True
            self._participant.session.stepper.postpone_checkpoint()

    def _check_draws(self, *, has_drawn: bool) -> None:
        """Leave the tops to the guesses if the script draws ahead, or has gone on without draws."""
        self._commits_since_top += 1
        if self._commits_since_top > (1 if has_drawn else JOINER_WAIT_STEPS_MAX):
            self._leave_tops_to_guesses()

    # ---- a loop goes on, or ends

    def begin_step_below(self, count: int) -> int:
        """Return the job's step, and begin the next one unless the job has made `count` steps.

        `manager.steps(count)` calls this before each iteration.
        """
        step = self._participant.known_step()
        if step < count and self.tops is Tops.STEPS and self.take_top():
            self.reach_top()
            if self.cursor.is_with_script:
                self.cursor.place.number = step
        elif not self.step_so_far.has_gradients:
            # If the script has reduced something for its log after `step()`, that has opened a
            # step, which ends here. A step with gradients stays open: the script may accumulate.
            self.skip_open_step()
        if step >= count and self.ends_loop(is_over=True):
            return step
        self.start_step()
        if (
            self.cursor.replay is not None
            and self.cursor.replay.offset == Offset()
            and self.cursor.place.number < count
        ):
            return self.cursor.place.number
        step = self._participant.known_step()
        if step >= count:
            # This group has just got the state of a job that has no step left.
            self.note_end_of_loop()
        return step

    def ends_loop(self, is_over: bool) -> bool:
        """Return whether the script's loop ends here.

        `is_over` says that no steps or batches are left, as far as this group knows.

        - If the group's latest step has committed, `is_over` is up to date, and is the answer. The
          other groups are not asked, since they may have left, or be busy after their loop.
        - Otherwise `is_over` may be outdated, and the answer is False. The caller then begins a
          step, which brings the group up to date.
        """
        if not is_over or not self._participant.did_last_step_commit:
            return False
        # A checkpoint that is due is normally written when the next step begins, but none follows.
        self.cursor.pass_top(self.tops)
        self._saves_at_top = False
        self._participant.session.recovery.save_if_due()
        self.note_end_of_loop()
        return True

    def note_end_of_loop(self) -> None:
        """Note that the script's loop has run out."""
        self.cursor.pass_top(self.tops)
        # Note which schedulers the script has dropped, so that the last checkpoint lacks them.
        # Later that cannot be told, since a function that returns drops all of its schedulers.
        for part in self._registry.parts.values():
            if part.look_for_more is not None:
                part.look_for_more()
        self._last_lines.loop_runs_out()

    def try_end_epoch(self, is_over: bool) -> bool:
        """Return whether an epoch's loop ends here, as `ends_loop` does, but write no checkpoint.

        After the loop, the script may step a scheduler for this epoch, or note its best loss. A job
        that resumes begins with the next epoch, so the checkpoint must hold those changes. If one
        is due, `save_after_epoch` writes it later.
        """
        if not is_over or not self._participant.did_last_step_commit:
            return False
        if self.tops is Tops.DRAWS:
            # A resume begins with the next epoch.
            self.cursor.pass_top(Tops.NONE)
        self._saves_at_top = False
        self._participant.session.stepper.postpone_checkpoint()
        self._rescuing.state.forget()
        return True

    def save_after_epoch(self) -> None:
        """Write the checkpoint that has waited for the script's code at the end of an epoch."""
        if self._participant.is_running:
            self._participant.session.stepper.save_postponed_checkpoint()

    # ---- what the script spends its time on, for the status and for hang detection

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """Mark a block in which this group may keep the others waiting, and is not called stuck."""
        with self._participant.session.runtime.timekeeper.script_section(name):
            yield

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Mark a block in which the script waits for a batch."""
        session = self._participant.session
        self._note_state_between_steps(session.stepper)
        try:
            with session.runtime.timekeeper.loading():
                yield
        except Exception as error:
            self._rescuing.error_of_draw = error
            raise

    def note_forward(self) -> None:
        """Note that a forward pass in training mode begins, for the timing of the step."""
        self._participant.session.runtime.timekeeper.note_forward()

    @untraced
    def note_evaluation(self) -> None:
        """Note that a forward pass in eval mode begins. That may happen outside of a job, too."""
        if self._participant.is_running:
            self._participant.session.runtime.timekeeper.note_evaluation()
