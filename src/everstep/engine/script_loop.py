"""The places in a script's loop at which Everstep is called, and what each means for the step.

A joiner's script starts at the top of its loop, so the state should be transferred where an
iteration starts. The gate (loop/step_gate.py) holds a step back until then, if need be.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from types import CodeType

import torch

from everstep.collectives.torch_private.backward import backward_pass_id
from everstep.collectives.torch_private.new_schedulers import NEW_SCHEDULERS
from everstep.collectives.torch_private.optimizer_steps import before_optimizer_steps
from everstep.collectives.torch_private.tracing import untraced
from everstep.core.member.learners import Setback
from everstep.engine.advice import SkipReason
from everstep.engine.divergence.optimizer_settings import has_zero_rate
from everstep.engine.last_lines import LastLines
from everstep.engine.loop.loop_top import Start
from everstep.engine.loop.optimizer_order import ANY_OPTIMIZER, ONLY_REDUCTIONS
from everstep.engine.loop.own_count import OwnCount
from everstep.engine.loop.own_loaders import OwnLoaders
from everstep.engine.loop.stale_gradients import StaleGradients
from everstep.engine.loop.step_gate import StepGate
from everstep.engine.participant import Participant
from everstep.engine.ranks.rank_layout import RankLayout
from everstep.engine.reductions.step_result import StepResult
from everstep.engine.rescue.rescuing import Rescuing
from everstep.engine.session import Session
from everstep.engine.state.live_state import LiveState
from everstep.engine.state.wrapped_modules import WrappedModules
from everstep.engine.step.stepper import Stepper
from everstep.engine.suspects.inquest import NO_COMPLAINT, Complaint, Inquest
from everstep.errors import ConfigError, GroupFailed
from everstep.monitor.script_line import script_line
from everstep.settings.config import JoinMode

_AVERAGED_INNER_STEP = (
    "%s: this %s is not wrapped, and steps on gradients that were averaged over all replica "
    "groups. The script has called the inner module, for which torch's DDP averages nothing. For "
    "local inner steps, as in Reptile, put their backward() into `with model.no_sync():`. To "
    "average them without this warning, call the wrapped model"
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


@dataclasses.dataclass
class StepSoFar:
    """What the script has done since the last vote."""

    # A wrapped module has begun a forward pass with gradients.
    has_forward: bool = False
    # A wrapped module has reduced gradients.
    has_gradients: bool = False
    # The script has reduced a tensor of its own.
    has_script_reduction: bool = False
    # The number and the size of its collectives after `es.init_process_group()`.
    collectives: int = 0
    collective_bytes: int = 0
    # No member can have made a backward pass in this step, so its vote needs no gradients.
    is_between_iterations: bool = False
    # The first error that the script has reported. This group then votes no.
    error: Exception | None = None
    complaint: Complaint = NO_COMPLAINT
    # How many batches `sampler.steps()` has handed out in this step, and whether more follow.
    batches_handed_out: int = 0
    has_more_batches: bool = False

    @property
    def current_batch(self) -> tuple[int, ...]:
        """The index of the batch that the script is busy with. After the last it may mean all."""
        return (self.batches_handed_out - 1,) if self.has_more_batches else ()


class ScriptLoop:
    """Follows one script's loop, for as long as its Manager lives, on the training thread."""

    def __init__(
        self,
        participant: Participant,
        live_state: LiveState,
        modules: WrappedModules,
        rank_layout: RankLayout,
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
        self._rank_layout = rank_layout
        self._rescuing = rescuing
        self._inquest = inquest
        self._last_lines = last_lines
        self._join_mode = join_mode
        self._decide = decide
        self.step_so_far = StepSoFar()
        self.gate = StepGate()
        self.own_count = OwnCount()
        self.own_loaders = OwnLoaders(live_state.positions)
        self._has_warned_of_inner_steps = False
        self.stale_gradients = StaleGradients(live_state)

    def session_begins(self, session: Session) -> None:
        self.gate.manager_starts()
        session.at_end.callback(before_optimizer_steps(self._before_any_optimizer_steps))
        session.at_end.callback(NEW_SCHEDULERS.watch())
        self.own_loaders.watch()
        session.at_end.callback(self.own_loaders.stop_watching)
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

    def forbid_running_along(self) -> None:
        """Make the members wait for each joiner. Call this before the first step."""
        self._join_mode = JoinMode.WAIT

    # ---- a step begins
    #
    # `be_in_step` is the method that begins a step. The others here stand for places in the
    # script's loop, and call `be_in_step` if the step should begin at that place.

    def reach_start(self, start: Start) -> None:
        """Let waiting joiners in, if this call is the top of the loop (loop/loop_top.py)."""
        if self.gate.range_place.is_used:
            return
        so_far = self.step_so_far
        top = self.gate.top
        # A step with gradients stays open: the script may accumulate.
        if so_far.has_gradients:
            return
        has_reduced = so_far.has_script_reduction
        is_top = top.arrive(start, has_reduced=has_reduced, has_forward=so_far.has_forward)
        # Elsewhere this group may have skipped a backward pass that the others make.
        if has_reduced and (start is Start.DRAW or (is_top and start is Start.STEPS)):
            so_far.is_between_iterations = True
        if not is_top:
            return
        if top.is_entry_vote_due:
            self.save_after_epoch()
            # If this group turns out to be left out, it joins again here, and no vote is due.
            self.get_ready()
        if top.is_entry_vote_due:
            so_far.is_between_iterations = True
            self._decide(objection=SkipReason.BETWEEN_STEPS.value, turn=ONLY_REDUCTIONS)
        elif start in (Start.STEPS, Start.DRAW) or self.gate.sits_out:
            self.skip_open_step()
        self.gate.leave_top()

    def hold_entry_vote(self) -> None:
        """Vote at the top of a range loop, and serve the state to the groups that this lets in."""
        self.save_after_epoch()
        self.get_ready()
        self.step_so_far.is_between_iterations = True
        turn = ANY_OPTIMIZER if self.step_so_far.has_gradients else ONLY_REDUCTIONS
        if self._decide(objection=SkipReason.BETWEEN_STEPS.value, turn=turn).lets_in:
            self.be_in_step()

    def resume_script_at(self, step: int) -> None:
        """Note that the script has loaded the state of this step itself. Call this before joining."""
        session = self._participant.session
        if step > session.recovery.held.scripts_step:
            session.recovery.held.script_has_loaded(step)
            self._participant.resume_at(step)

    def check_keeps_place(self, *, is_left_out: bool = False) -> None:
        """Raise GroupFailed if this group has lost the job's state within a range loop."""
        loads_at_entry = self.gate.range_place.loads_at_entry
        if loads_at_entry is None:
            return
        has_lost_state = is_left_out or self._participant.session.stepper.has_no_lineage
        if has_lost_state or self._live_state.loads != loads_at_entry:
            raise GroupFailed(_HAS_LOST_PLACE)

    def start_step(self) -> None:
        """Begin a step at an iteration start, such as a draw from the sampler."""
        if not self._participant.has_open_step:
            self.gate.iteration_starts.note_start()
        self.save_after_epoch()
        self.get_ready()
        self._rescuing.give_way()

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

    def current_step_as_iteration_start(self) -> int:
        """Return `current_step()` to the script, and note whether the call is an iteration start.

        It is an iteration start if it is a loop's condition, as in `while manager.current_step() <
        1000`.
        """
        self.own_count.has_asked = True
        is_top_ahead = self.gate.top.is_ahead
        may_be_start = is_top_ahead or not self._participant.has_open_step
        is_condition = (
            self._participant.is_running
            and may_be_start
            and self.gate.iteration_starts.is_condition(is_top_ahead=is_top_ahead)
        )
        if is_condition:
            self.reach_start(Start.CONDITION)
        if is_condition and not self._participant.has_open_step:
            self.gate.iteration_starts.note_start()
            # Only a transfer needs the step to begin right here. Otherwise it may begin later.
            if self._is_transfer_due:
                self.be_in_step()
        return self.current_step()

    def begin_step_for_forward(self) -> None:
        """Begin the step for a forward pass with gradients, unless the gate holds the step back."""
        self._begin_unless_start_follows()
        self.stale_gradients.forward_begins()
        if not self.gate.awaits_iteration_start and not self.gate.awaits_range_loop:
            self.gate.iteration_starts.note_forward()
            self.step_so_far.has_forward = True

    def zero_gradients(self, place: tuple[CodeType, int]) -> None:
        """Begin a step if `place`, the line that calls `zero_grad()`, is at the top of the loop."""
        is_top_of_loop = self.gate.note_zero_grad(place)
        if is_top_of_loop:
            self._begin_unless_start_follows()

    def _before_any_optimizer_steps(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise ConfigError if the optimizer would change wrapped weights before the vote.

        torch calls this hook before the step of every optimizer in the process, wrapped or not.
        In a script that wraps nothing, the hook also joins the job before the first update of a
        registered module.
        """
        is_within_backward = backward_pass_id() >= 0
        if self._participant.has_open_step or is_within_backward:
            self._modules.refuse_early_step(optimizer)
            self._warn_of_averaged_inner_step(optimizer)
        elif not self._participant.has_ever_begun and self._is_first_local_step(optimizer):
            # Join now. Joining later would overwrite this update with the first group's weights.
            self.be_in_step()

    def _warn_of_averaged_inner_step(self, optimizer: torch.optim.Optimizer) -> None:
        if self._has_warned_of_inner_steps or not self._participant.is_main():
            return
        if self._modules.has_averaged_unlike_ddp(optimizer):
            self._has_warned_of_inner_steps = True
            line = script_line() or "the training loop"
            log = self._participant.session.runtime.log
            log.warning(_AVERAGED_INNER_STEP, line, type(optimizer).__name__)

    def _is_first_local_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether a script that wraps nothing is about to train a registered module."""
        if self._registry.wrapped_optimizers or self._rank_layout.has_wrapped_modules:
            return False
        # torch.distributed.checkpoint steps with a learning rate of 0, only to create the
        # optimizer's state. That is no training, so such parameter groups are left out.
        groups = [group for group in optimizer.param_groups if not has_zero_rate(group)]
        stepped = {id(parameter) for group in groups for parameter in group["params"]}
        modules = self._registry.modules.values()
        return any(id(weight) in stepped for module in modules for weight in module.parameters())

    def _begin_unless_start_follows(self) -> None:
        """Begin the step, unless a transfer of state is due and an iteration start is ahead.

        Before that iteration start the model may hold temporary weights, which a joiner must not
        get. A script may swap in an average of the weights to draw a picture, for example.
        """
        if self.gate.iteration_starts.is_start_ahead and self._is_transfer_due:
            self.gate.await_iteration_start()
        else:
            self.be_in_step()

    @property
    def _is_transfer_due(self) -> bool:
        """Whether the next step begins with a transfer of state, from or to this group."""
        if self.gate.does_transfer_follow_vote:
            return True
        return self._participant.has_ever_begun and self._participant.session.finds_itself_left_out

    def handle_missing_start(self) -> None:
        """Stop waiting for an iteration start, because the script is about to reduce or vote.

        This matters only if the step was put off until an iteration start that has not come. The
        gate then decides whether this group begins the step now, or sits it out.
        """
        if self.gate.awaits_range_loop:
            raise ConfigError(_NEEDS_RANGE_LOOP)
        if self.gate.range_place.is_used and self._participant.is_between_steps:
            self.be_in_step()
        must_begin = self.gate.give_up_iteration_start()
        if must_begin:
            self.be_in_step()

    def be_in_step(self) -> None:
        """Begin a step. If necessary, first join, fetch the state, and enter the quorum.

        If a step has already begun, this only loads the job's state into parts that the script has
        registered late. While this group sits out, no step begins.
        """
        session = self._participant.session
        stepper = session.stepper
        if self.gate.awaits_range_loop:
            return
        self.gate.stop_awaiting_iteration_start()
        is_new_step = not stepper.is_in_step
        if is_new_step:
            self._prepare_step(session)
        if self.gate.sits_out:
            return
        self.gate.step_begins()
        if is_new_step:
            self._begin_step(session)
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
        # A joiner's script starts at the top of its loop. If the members have let this group join
        # in the middle of their iteration, the scripts would stay at different places. In that case
        # this group leaves the quorum again, and enters at a later step.
        if self.gate.iteration_starts.declines_entry() and stepper.along.is_learner:
            stepper.along.step_aside(_LET_IN_MID_ITERATION, Setback.LATE)

    def _note_state_between_steps(self, stepper: Stepper) -> None:
        if not stepper.postpones_checkpoint:
            self._rescuing.between_steps()

    # ---- a step ends

    @property
    def has_begun_batch(self) -> bool:
        """Whether a module was trained, or something was reduced, since the last vote."""
        return self._participant.has_open_step or self._modules.are_used

    def end_batches(self) -> None:
        """Average the accumulated gradients now, in case the last batch had no backward pass."""
        # A script may iterate over the batches without training on any, as `list(batches)` does.
        if self.has_begun_batch:
            self._modules.average_gradients()

    def drop_gradients(self) -> None:
        """End the open step, since the script calls `zero_grad()`."""
        # In a range loop no group enters here, so other reductions can wait for the next vote.
        if self.step_so_far.has_gradients or not self.gate.range_place.is_used:
            self.skip_open_step()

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
            so_far.is_between_iterations |= self.gate.range_place.is_used
            self._decide(objection=SkipReason.BETWEEN_STEPS.value, turn=ONLY_REDUCTIONS)

    def step_made(self, turn: str) -> None:
        """Count the step that is about to be decided. `turn` says which optimizer's it is."""
        self.gate.step_made(turn)
        participant = self._participant
        if not self.own_loaders.is_done and turn != ONLY_REDUCTIONS:
            self.own_loaders.first_step_made(participant.known_step(), participant.session.runtime)
        if not self.own_count.is_done:
            self.own_count.step_made(participant.known_step(), participant.session.runtime)

    def step_decided(self) -> None:
        """Forget the step, now that every part of the script has been told of its outcome."""
        self.stale_gradients.step_decided()
        self.step_so_far = StepSoFar()

    # ---- a loop goes on, or ends

    def begin_step_below(self, count: int) -> int:
        """Return the job's step, and begin the next one unless the job has made `count` steps.

        `manager.steps(count)` calls this before each iteration.
        """
        if self._participant.known_step() < count:
            self.reach_start(Start.STEPS)
        if not self.step_so_far.has_gradients:
            # If the script has reduced something for its log after `step()`, that has opened a
            # step, which ends here. A step with gradients stays open: the script may accumulate.
            self.skip_open_step()
        if not self.ends_loop(self._participant.known_step() >= count):
            self.start_step()
            if self._participant.known_step() >= count:
                # This group has just got the state of a job that has no step left.
                self._last_lines.loop_runs_out()
        return self._participant.known_step()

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
        self._participant.session.recovery.save_if_due()
        self.note_end_of_loop()
        return True

    def note_end_of_loop(self, place: list[int] | None = None) -> None:
        """Note that the script's loop has run out. `place` is its end, if it is a range loop."""
        # Note which schedulers the script has dropped, so that the last checkpoint lacks them.
        # Later that cannot be told, since a function that returns drops all of its schedulers.
        for part in self._registry.parts.values():
            if part.look_for_more is not None:
                part.look_for_more()
        self._last_lines.loop_runs_out(place)

    def try_end_epoch(self, is_over: bool) -> bool:
        """Return whether an epoch's loop ends here, as `ends_loop` does, but write no checkpoint.

        After the loop, the script may step a scheduler for this epoch, or note its best loss. A job
        that resumes begins with the next epoch, so the checkpoint must hold those changes. If one
        is due, `save_after_epoch` writes it later.
        """
        if not is_over or not self._participant.did_last_step_commit:
            return False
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
            with session.runtime.timekeeper.loading(), self.own_loaders.drawing():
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
