"""The engine behind one Manager: it joins the job, begins and decides steps, and leaves the job.

    be_in_step     join the job or recover if necessary, and begin a step with the job's state
    reduce         add a reduction to the step: a bucket of gradients, or a tensor of the script's
    decide         vote, and tell every part of the script what has become of the step

The wrappers in train/ call these as the script reaches them. All calls belong to the training
thread, except `drain` and `report_error`.

A step *begins* at the first sign of it, such as a draw from the sampler or a forward pass. That is
where state is sent to joiners, fetched, or saved. The step is *open* once the script has reduced
gradients or a tensor of its own in it. An open step ends only with a vote.

An *iteration start* is a call at which an iteration of the script's loop begins, such as
`start_step` (iteration_starts.py). A joiner's script starts at the top of its loop, so the state
should be transferred at an iteration start. The *gate* (step_gate.py) therefore holds a step back
in two cases:

- This group has to send or receive the state, and an iteration start is about to come. The step is
  then put off until that iteration start.
- This group is *left out* in the middle of an iteration: it has lost its place in the quorum, and
  must join again. It first *sits out* the rest of the iteration. Its script goes on meanwhile, but
  nothing is reduced or voted on.
"""

import contextlib
import dataclasses
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CodeType
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from everstep.collectives.torch_private.backward import backward_pass_id
from everstep.core.member.learners import Setback
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.types import Quorum
from everstep.engine.advice import Advice, SkipReason
from everstep.engine.divergence.comparison import Comparison
from everstep.engine.divergence.optimizer_settings import has_zero_rate
from everstep.engine.evaluation.evaluator import Evaluator
from everstep.engine.joining.recovering import Recovery
from everstep.engine.last_checkpoint import LastCheckpoint
from everstep.engine.loop.optimizer_order import ANY_OPTIMIZER, BY_SCRIPT, ONLY_REDUCTIONS
from everstep.engine.loop.own_count import OwnCount
from everstep.engine.loop.stale_gradients import StaleGradients
from everstep.engine.loop.step_gate import StepGate
from everstep.engine.member.drain_on_sigterm import DrainOnSigterm
from everstep.engine.member.group_runtime import make_runtime
from everstep.engine.member.job_time import JobTimes
from everstep.engine.member.main_rank import MainRank, is_main_before_first_step
from everstep.engine.member.runtime import MemberRuntime
from everstep.engine.ranks.copies import Copies
from everstep.engine.ranks.rank_layout import RankLayout
from everstep.engine.ranks.regrouping import start_again_as_groups
from everstep.engine.reductions.header import Contribution
from everstep.engine.reductions.reduction_log import Reduction, TensorReduction
from everstep.engine.reductions.sample_sources import SampleSources
from everstep.engine.reductions.step_result import StepResult
from everstep.engine.reductions.uneven_passes import Announcement, UnevenPasses
from everstep.engine.rescue.rescuing import Rescuing
from everstep.engine.state.live_state import Checkpoints, LiveState
from everstep.engine.state.registry import Part, Registry, WrappedOptimizer
from everstep.engine.state.wrapped_modules import WrappedModules
from everstep.engine.step.script_reductions import AllReduce, checked_reduce_op
from everstep.engine.step.stepper import Stepper
from everstep.errors import ConfigError, GroupDrained
from everstep.inprocess.interrupt import at_early_end
from everstep.recovery import HttpTransport
from everstep.settings.config import JoinMode, ManagerSettings, manager_settings
from everstep.settings.worker_environment import has_lighthouse

# If the script passes none of these, this process's lighthouse and group come from the launcher.
PLACE_ARGUMENTS = ("lighthouse", "replica_group_id", "group_size")
_NOT_STARTED = "the Manager is not started: use `with es.Manager() as manager:`, or call start()"
_STALE_GRADIENTS = (
    "this group has taken over the job's state after its forward pass, so its gradients are "
    "outdated. To take the state over in time, call manager.start_step() before each forward pass"
)
_LET_IN_MID_ITERATION = "the others have let it in before the end of an iteration"
_ENDS_WITHOUT_STATE = (
    "the script's training has ended before this group had all of the job's state. It ends here, "
    "so that nothing uses its weights"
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
    # The first error that the script has reported. This group then votes no.
    error: Exception | None = None
    # How many batches `sampler.steps()` has handed out in this step, and whether more follow.
    batches_handed_out: int = 0
    has_more_batches: bool = False


class Engine:
    """This process's part in the job, from `start` to `end`. It may be started again after that."""

    def __init__(
        self,
        arguments: Mapping[str, Any],
        *,
        compare_within: int,
        on_difference: str,
        init_sync: bool,
        host: str | None,
        drain_on_sigterm: bool,
        join_mode: JoinMode,
    ) -> None:
        """`arguments` are those of `manager_settings`. The others are the Manager's."""
        self._arguments = arguments
        self._init_sync = init_sync
        self._host = host
        # Any feature that is incompatible with running along sets WAIT before the first step.
        self.join_mode = join_mode
        self._sigterm = DrainOnSigterm(self._on_sigterm) if drain_on_sigterm else None

        # `start()` sets these. `end()` sets `_runtime` back to None.
        self._settings: ManagerSettings | None = None
        self._runtime: MemberRuntime | None = None
        self._stepper: Stepper | None = None
        self._optimizer_hook: RemovableHandle | None = None
        # This undoes what the running Manager has changed in torch.
        self.at_end = contextlib.ExitStack()

        # These hold what the script has wrapped and registered.
        self.registry = Registry()
        comparison = self.comparison = Comparison(
            self.registry, compare_within, levels_without_majority=on_difference == "level"
        )
        self.live_state = LiveState(self.registry)
        self.modules = WrappedModules(self.registry)
        self.rank_layout = RankLayout(self.registry, comparison)
        self.samples = SampleSources()
        self.rescuing = Rescuing(self.live_state, comparison, self._poll_signals)

        # These follow the script's loop.
        self.step_so_far = StepSoFar()
        self.advice = Advice(
            warn=lambda text, *values: self.runtime.log.warning(text, *values),
            is_main=self.is_main,
            is_resumed=lambda: self.live_state.is_from_checkpoint,
            is_before_first_step=lambda: self.batches_committed == 0,
        )
        self.own_count = OwnCount()
        self.uneven_passes = UnevenPasses(self.modules.in_order, self._announce_pass)
        # The gate knows where an iteration ends, and whether this group sits out.
        self._gate = StepGate()
        self._stale_gradients = StaleGradients(self.live_state)

        # These say how far the job is.
        self.times = JobTimes()
        self.batches_committed = 0
        # The steps that this process has seen commit.
        self.commits = 0
        self._main_rank = MainRank()
        # The job's step as of the last vote, or of the checkpoint. `known_step` falls back on it.
        self._last_step = 0
        self._did_last_step_commit = False
        self._evaluator = Evaluator(self.registry, self._main_rank, self._settle)

        self.live_state.register(
            Part("everstep", self._state_dict, self._load_state_dict), may_replace=False
        )

    # ---- start and end

    def start(self) -> None:
        """Connect to the lighthouse. The group joins the job later, at its first step."""
        if self._runtime is not None:
            raise ConfigError("the Manager has already been started")
        is_placed_by_launcher = all(self._arguments[name] is None for name in PLACE_ARGUMENTS)
        if is_placed_by_launcher and has_lighthouse() and not dist.is_initialized():
            # To join, a worker needs a replica group id. It has none if the agent has started all
            # workers as one torch.distributed world, as torchrun does. In that case this call has
            # the agent restart the workers as groups. Otherwise the call returns at once.
            start_again_as_groups()
        settings = manager_settings(**self._arguments)
        self._settings = settings
        runtime = make_runtime(settings, self._replica_config(settings), self._host)
        runtime.__enter__()
        self._runtime = runtime
        self.rank_layout.start(runtime.siblings, is_placed_by_launcher=is_placed_by_launcher)
        self.own_count.manager_starts()
        self.times.begin(runtime.timekeeper.stopwatch)
        recovery = Recovery(runtime, self.live_state, self.comparison)
        self._stepper = Stepper(
            runtime, recovery, self.comparison, self._contribution, self._gate.ends_iteration
        )
        self._optimizer_hook = register_optimizer_step_pre_hook(self._before_any_optimizer_steps)
        if settings.lighthouse is not None:
            watch = self.advice.watch_default_group(
                runtime,
                has_other_groups=lambda: max(self.announced_groups, self.num_participants()) > 1,
                has_ever_begun=lambda: self.has_ever_begun,
            )
            self.at_end.callback(watch.stop)
        if self._sigterm is not None:
            self._sigterm.install()
        self._open_checkpoints()
        at_early_end(self._abandon)
        self._gate.manager_starts()
        if self._can_run_along:
            # If the job is running already, the first forward pass fetches the job's weights.
            recovery.catch_up.first_weights.watch_forward_passes()

    @property
    def _can_run_along(self) -> bool:
        """Whether groups can run along. Only HttpTransport can serve a state during training."""
        uses_lighthouse = self._place().lighthouse is not None
        is_http = type(self.runtime.transport) is HttpTransport
        return self.join_mode is not JoinMode.WAIT and uses_lighthouse and is_http

    def prefer_running_along(self) -> None:
        """Let groups run along, unless a mode is chosen: the script is known to be fit for it."""
        if self.join_mode is JoinMode.UNCHOSEN:
            self.join_mode = JoinMode.RUN_ALONG
            if self.is_running and self.has_ever_begun:
                self.stepper.along.allow_after_joining()

    def _replica_config(self, settings: ManagerSettings) -> ReplicaConfig:
        return ReplicaConfig(
            replica_id=settings.replica_group_id,
            nonce=secrets.token_hex(8),
            expected_replicas=settings.replica_groups,
            min_replicas=settings.min_replicas,
            init_sync=self._init_sync,
            start_step=self._last_step,
            proactive_recovery=settings.proactive_recovery,
            collective_timeout_s=settings.collective_timeout_s,
        )

    def end(self, error: BaseException | None, *, has_finished: bool = False) -> None:
        """Leave the job. `error` is the exception that ends the script, if one does.

        `has_finished` tells the lighthouse that the training is complete. The lighthouse needs that
        to stop *returned* groups, which have rejoined after a failure. Their scripts may count
        steps from 0 again, and would train past the job's end (core/lighthouse/state/ending.py).
        """
        try:
            self.rescuing.script_ends(error)
        finally:
            self._leave(error, has_finished=has_finished)

    def _leave(self, error: BaseException | None, *, has_finished: bool) -> None:
        self._last_step = self.known_step()
        if self._optimizer_hook is not None:
            self._optimizer_hook.remove()
        self.at_end.close()
        runtime = self._runtime
        self._runtime = None
        self.rank_layout.end()
        committed = self.rescuing.state
        try:
            if runtime is None:
                return
            recovery = None if self._stepper is None else self._stepper.recovery
            if recovery is not None:
                recovery.catch_up.close()
            runtime.has_finished = has_finished
            # A group that must leave may be anywhere in its next step.
            is_amid_step = runtime.view().is_departing and committed.step is not None
            checkpoint = LastCheckpoint(
                self._last_step, runtime, self.live_state, self._main_rank, recovery
            )
            try:
                if has_finished and self._stepper and self._stepper.has_returned_members:
                    # Write the checkpoint before leaving, because the returned groups end once this
                    # group has left. If this group dies while it writes, they still hold the state.
                    checkpoint.write_before_leaving()
            finally:
                runtime.__exit__(None, error, None)
            # A script that has failed writes no last checkpoint: its weights may be half updated.
            is_clean_exit = isinstance(error, SystemExit) and not error.code
            if error is None or is_clean_exit:
                self._warn_if_without_step(runtime)
                checkpoint.write_after_leaving(committed.read if is_amid_step else None)
        finally:
            committed.forget()
            self.rescuing.close()
            if self._sigterm is not None:
                self._sigterm.remove()

    def _warn_if_without_step(self, runtime: MemberRuntime) -> None:
        if self._has_optimizer and not self.has_ever_begun:
            runtime.log.warning(
                "the script ends without a step: its loop got no batch. With drop_last=True a "
                "dataset that is smaller than a batch yields no batch"
            )

    def end_block(self, error: BaseException | None) -> None:
        """Call `end` when the Manager's `with` block ends.

        A group that runs along may still have *inexact* weights, which differ from the job's. The
        script's code after the block must not use those. So if the block ends without an error
        while the weights are inexact, this raises GroupDrained.
        """
        is_inexact = self._runtime is not None and self.stepper.recovery.catch_up.is_inexact
        if is_inexact and error is None:
            self.runtime.log.warning(_ENDS_WITHOUT_STATE)
        self.end(error, has_finished=error is None)
        if is_inexact and error is None:
            raise GroupDrained

    def _abandon(self, error: BaseException) -> None:
        """End a Manager that has no `with` block, when its restartable function fails."""
        if self._runtime is not None:
            self.end(error)

    def drain(self) -> None:
        """Ask to leave the job at a step boundary. Any thread may call this."""
        self.runtime.ask_to_leave(self._arguments["drain_grace_s"])

    def _poll_signals(self) -> None:
        if self._sigterm is not None:
            self._sigterm.poll()

    def _on_sigterm(self) -> None:
        # Without a runtime the group has left already. It may be writing the last checkpoint, so
        # the signal is ignored.
        if self._runtime is not None:
            self.drain()

    # ---- what the script hands over

    def register(self, part: Part) -> None:
        """Add a part to the job's state.

        If this group has fetched the job's state already, the new part is loaded from that state at
        the next forward pass or vote.
        """
        self.live_state.register(part, may_replace=self.has_ever_begun)

    def load_unless_forward_follows(self, name: str) -> None:
        """Load the job's state into a newly registered part, since the script may use it at once.

        Exception: if the step's forward pass is still to come, that pass loads the part instead.
        Until then the script may still be setting the part up. It may make a scheduler for a new
        optimizer, for example.
        """
        so_far = self.step_so_far
        has_run_forward = so_far.has_forward or so_far.has_gradients
        # Only a wrapped module tells the engine of its forward pass.
        is_forward_ahead = not has_run_forward and self.modules.wrapped_so_far > 0
        if not is_forward_ahead:
            self.live_state.load_if_late(name)

    def add_optimizer(self, name: str, optimizer: WrappedOptimizer) -> str:
        """Note a wrapped optimizer, and return the `turn` that identifies it to `decide`."""
        self.registry.wrapped_optimizers[name] = optimizer
        return self._gate.optimizer_order.add(name)

    def set_checkpoints(self, checkpoints: Checkpoints) -> None:
        if self.live_state.has_checkpointer:
            raise ConfigError("this manager has a Checkpointer already")
        if self.has_ever_begun:
            raise ConfigError(
                "make the Checkpointer before the first step: the job may begin with a checkpoint"
            )
        self.live_state.checkpoints = checkpoints
        if self._runtime is not None:
            self._open_checkpoints()

    def _open_checkpoints(self) -> None:
        if self.live_state.has_checkpointer:
            # `open` below takes this rank's place in its replica group. But in a job without a
            # lighthouse, the workers may still be one torch.distributed world. So first have the
            # agent restart such workers as groups, unless they might hold parts of one model.
            self.rank_layout.ask_for_groups()
        self.live_state.checkpoints.open(*self.group_place())
        self._last_step = self.live_state.checkpoints.newest() or self._last_step
        self.rescuing.start(self.runtime, self._main_rank, self.modules)

    def resume_at(self, step: int, batches_committed: int) -> None:
        """Note that the script has loaded a checkpoint of its own. Call it before the start."""
        self._last_step = step
        self.batches_committed = batches_committed

    # ---- a step begins
    #
    # `be_in_step` is the method that begins a step. The others here stand for places in the
    # script's loop, and call `be_in_step` if the step should begin at that place.

    def start_step(self) -> None:
        """Begin a step at an iteration start, such as a draw from the sampler."""
        if not self.has_open_step:
            self._gate.iteration_starts.note_start()
        self.save_after_epoch()
        self.be_in_step()
        self.rescuing.give_way()

    def current_step_as_iteration_start(self) -> int:
        """Return `current_step()` to the script, and note whether the call is an iteration start.

        It is an iteration start if it is a loop's condition, as in `while manager.current_step() <
        1000`.
        """
        may_be_start = self._runtime is not None and not self.has_open_step
        if may_be_start and self._gate.iteration_starts.is_condition():
            self._gate.iteration_starts.note_start()
            # Only a transfer needs the step to begin right here. Otherwise it may begin later.
            if self._is_transfer_due:
                self.be_in_step()
        return self.current_step()

    def begin_step_for_forward(self) -> None:
        """Begin the step for a forward pass with gradients, unless the gate holds the step back."""
        self._begin_unless_start_follows()
        self._stale_gradients.forward_begins()
        if not self._gate.awaits_iteration_start:
            self._gate.iteration_starts.note_forward()
            self.step_so_far.has_forward = True

    def _begin_unless_start_follows(self) -> None:
        """Begin the step, unless a transfer of state is due and an iteration start is about to come.

        Before that iteration start the model may hold temporary weights, which a joiner must not
        get. A script may swap in an average of the weights to draw a picture, for example.
        """
        if self._gate.iteration_starts.is_start_ahead and self._is_transfer_due:
            self._gate.await_iteration_start()
        else:
            self.be_in_step()

    @property
    def _is_transfer_due(self) -> bool:
        """Whether the next step begins with a transfer of state, from or to this group."""
        if self._gate.does_transfer_follow_vote:
            return True
        return self.has_ever_begun and self._finds_itself_left_out

    @property
    def _finds_itself_left_out(self) -> bool:
        """Whether this group has lost its place, even if no vote has said so yet.

        In a group of several ranks this is always False. The ranks would notice the eviction at
        different times, so they all learn of it from `decide` instead.
        """
        return self.runtime.group_size == 1 and self.stepper.is_left_out

    def _handle_missing_start(self) -> None:
        """Stop waiting for an iteration start, because the script is about to reduce or vote.

        This matters only if the step was put off until an iteration start that has not come. The
        gate then decides whether this group begins the step now, or sits it out.
        """
        must_begin = self._gate.give_up_iteration_start()
        if must_begin:
            self.be_in_step()

    def be_in_step(self) -> None:
        """Begin a step. If necessary, first join, fetch the state, and enter the quorum.

        If a step has already begun, this only loads the job's state into parts that the script has
        registered late (see `register`). While this group sits out, no step begins.
        """
        self._gate.stop_awaiting_iteration_start()
        if not self.has_ever_begun:
            self.stepper.along.mode = self.join_mode if self._can_run_along else JoinMode.WAIT
            for optimizer in self.registry.wrapped_optimizers.values():
                optimizer.prepare()
        elif self._finds_itself_left_out:
            self._gate.left_out_between_votes()
        elif self.is_between_steps and self.rescuing.has_left_with_changed_weights:
            # Let the script finish its iteration, which restores the weights for the last save.
            self._gate.left_out_between_votes()
        if self._gate.sits_out:
            return
        self._gate.step_begins()
        # `begin` may wait for long, and may replace the state. So this comes before and after it.
        self._note_state_between_steps()
        if self.stepper.begin():
            self._main_rank.step_begun(self.runtime, self.stepper.current_beginning())
            # A joiner's script starts at the top of its loop. If the members have let this group
            # join in the middle of their iteration, the scripts would stay at different places.
            # In that case this group leaves the quorum again, and enters at a later step.
            if self._gate.iteration_starts.declines_entry() and self.runs_along_now:
                self.stepper.along.step_aside(_LET_IN_MID_ITERATION, Setback.LATE)
        self.live_state.load_late()
        self._note_state_between_steps()

    def _note_state_between_steps(self) -> None:
        if not self.stepper.postpones_checkpoint:
            self.rescuing.between_steps()

    def zero_gradients(self, place: tuple[CodeType, int]) -> None:
        """Begin a step if `place`, the line that calls `zero_grad()`, is at the top of the loop."""
        is_top_of_loop = self._gate.note_zero_grad(place)
        if is_top_of_loop:
            self._begin_unless_start_follows()

    # ---- a loop goes on, or ends

    def begin_step_below(self, count: int) -> int:
        """Return the job's step, and begin the next one unless the job has made `count` steps.

        `manager.steps(count)` calls this before each iteration.
        """
        if not self.step_so_far.has_gradients:
            # If the script has reduced something for its log after `step()`, that has opened a
            # step, which ends here. A step with gradients stays open: the script may accumulate.
            self.skip_open_step()
        if not self.ends_loop(self.known_step() >= count):
            self.start_step()
        return self.known_step()

    def ends_loop(self, is_over: bool) -> bool:
        """Return whether the script's loop ends here.

        `is_over` says that no steps or batches are left, as far as this group knows.

        - If the group's latest step has committed, `is_over` is up to date, and is the answer. The
          other groups are not asked, since they may have left, or be busy after their loop.
        - Otherwise `is_over` may be outdated, and the answer is False. The caller then begins a
          step, which brings the group up to date.
        """
        if not is_over or not self._did_last_step_commit:
            return False
        # A checkpoint that is due is normally written when the next step begins, but none follows.
        self.stepper.recovery.save_if_due()
        return True

    def try_end_epoch(self, is_over: bool) -> bool:
        """Return whether an epoch's loop ends here, as `ends_loop` does, but write no checkpoint.

        After the loop, the script may step a scheduler for this epoch, or note its best loss. A job
        that resumes begins with the next epoch, so the checkpoint must hold those changes. If one
        is due, `save_after_epoch` writes it later.
        """
        if not is_over or not self._did_last_step_commit:
            return False
        self.stepper.postpones_checkpoint = True
        self.rescuing.state.forget()
        return True

    def save_after_epoch(self) -> None:
        """Write the checkpoint that has waited for the script's code at the end of an epoch."""
        if self.is_running and self.stepper.postpones_checkpoint:
            self.stepper.postpones_checkpoint = False
            self.stepper.recovery.save_if_due()

    # ---- reductions

    def reduce(self, reduction: Reduction) -> None:
        """Add gradients to the step. `complete_reductions` waits for them."""
        self._handle_missing_start()
        self.step_so_far.has_gradients = True
        if not self._gate.sits_out:
            self.stepper.append(reduction)

    def reduce_of_backward(self, reduction: Reduction) -> None:
        """Add a wrapped module's gradients to the step, and vote no if they are outdated."""
        self._stale_gradients.backward_runs()
        self.reduce(reduction)
        # The gradients of a group that runs along do not count anyway.
        if not self._stale_gradients.are_stale or self.runs_along_now:
            return
        lineage = self.runtime.view().lineage
        # Before a history's first step, `init_sync` copies weights that the groups usually share.
        is_first_step = lineage is not None and lineage.is_before_first_step
        if self.live_state.is_from_checkpoint or not is_first_step:
            self.report_error(RuntimeError(_STALE_GRADIENTS))

    def complete_reductions(self) -> None:
        """Block until every reduction so far has its result, or the step is aborted."""
        if not self._gate.sits_out:
            self.stepper.complete()

    def reduce_optional(self, reduction: Reduction) -> None:
        """Make a reduction that the step can do without, and wait for it.

        The broadcast of buffers before a forward pass is one. It is skipped while this group sits
        out or waits for an iteration start, and once optional reductions have been turned off.
        """
        if not self._gate.holds_step_back and self.stepper.makes_optional:
            self.stepper.reduce_optional(reduction)

    def _announce_pass(self, numbers: torch.Tensor, *, waits: bool) -> None:
        """Tell the other members of a backward pass (uneven_passes.py)."""
        self._handle_missing_start()
        if self._gate.sits_out:
            return
        announcement = Announcement(numbers, lambda: self.runtime.process_group)
        self.stepper.append(announcement)
        self.stepper.end_unit(is_awaited=False)
        if waits:
            self.stepper.wait_for(announcement)

    def end_batches(self) -> None:
        """Average the accumulated gradients now, in case the last batch had no backward pass."""
        # A script may iterate over the batches without training on any, as `list(batches)` does.
        if self.has_begun_batch:
            self.modules.average_gradients()

    def allreduce(self, tensor: torch.Tensor, op: str, copies: Copies | None = None) -> AllReduce:
        """Reduce a tensor of the script's with the same rank of the other groups.

        With `copies`, the ranks of this group combine their tensors first.
        """
        reduce_op = checked_reduce_op(tensor, op)
        is_average = op == "avg"
        group_result = None
        if copies is not None:
            # Begin the step before the collective within the group. Another rank may be waiting
            # for this one to enter a new quorum. If this rank went into the collective first, each
            # would wait for the other.
            self.be_in_step()
            group_result = copies.reduce(tensor, reduce_op)
            if is_average:
                group_result /= copies.siblings.size
            elif op == "sum":
                self.advice.sums_over_copies(
                    copies.siblings.size, are_copies_assumed=self.rank_layout.are_copies_assumed
                )
        return self.issue(TensorReduction(tensor, reduce_op, is_average, group_result))

    def issue(self, reduction: Reduction) -> AllReduce:
        """Start one of the script's own reductions, and return a handle to wait for it."""
        self._handle_missing_start()
        self.step_so_far.has_script_reduction = True
        if self._gate.sits_out:
            return AllReduce(None, reduction)
        self.stepper.append(reduction, is_scripts_own=True)
        self.stepper.end_unit(is_awaited=False)
        return AllReduce(self.stepper, reduction)

    # ---- a step is decided

    def report_error(self, error: Exception) -> None:
        """Vote no on the current step. Any thread may call this, and the first error counts."""
        if self.step_so_far.error is None:
            self.step_so_far.error = error

    def decide(self, objection: str = "", turn: str = BY_SCRIPT) -> StepResult:
        """End the step: vote, handle any failure, and return the outcome, which all members share.

        A non-empty `objection` makes this group vote no, and says why the script skips the update.
        An aborted step's samples are normally drawn again. But after an `objection` they count
        toward the next step instead, and are recorded as used if that step commits.
        Exception: if this group is left out, the step is handled like any other aborted step.

        `turn` names the optimizer whose step it is, as `add_optimizer` has returned it.
        """
        self._prepare_vote(turn)
        if self._gate.sits_out:
            decision = self._gate.sit_step_out(self.known_step())
        else:
            decision = self.stepper.decide(lambda: objection or self._find_objection())
            if decision.is_left_out:
                self._gate.left_out_in_vote()
        self._gate.step_decided(decision)
        self._last_step = decision.step
        self._did_last_step_commit = decision.committed
        if decision.committed:
            self._note_commit(decision)
        if decision.is_left_out:
            self._main_rank.left_out()
        self.advice.step_decided(
            decision,
            has_script_reduction=self.step_so_far.has_script_reduction,
            join=self.stepper.along.mode,
        )

        # The script itself may skip an update, as a GradScaler does. The samplers then do not go
        # back, and the modules keep their buffers as if the step had committed.
        is_skipped = bool(objection) and not decision.is_left_out
        # The script goes on to update its weights, or to its own code at the end of an iteration.
        if decision.committed or (not is_skipped and self._gate.ends_iteration()):
            self.rescuing.state.forget()
        self.uneven_passes.step_decided(is_committed=decision.committed)
        self.modules.step_decided(keeps_buffers=decision.committed or is_skipped)
        self.samples.step_decided(decision, is_skipped=is_skipped)
        self._stale_gradients.step_decided()
        self.step_so_far = StepSoFar()
        # Compare the weights between this group's ranks. A group that runs along skips that, since
        # its ranks fetch the state at different speeds. `step_committed` numbers the steps from
        # 0, whereas `decision.step` is 1 after the first commit.
        if decision.committed and not decision.ran_along:
            self.rank_layout.step_committed(decision.step - 1)
        return decision

    def skip_open_step(self) -> None:
        """Vote no on a step that has reductions but no vote yet, so that a new step can begin.

        That happens if a GradScaler skips `step()`, or if a script reduces between its steps.
        """
        so_far = self.step_so_far
        has_reduced = so_far.has_script_reduction or so_far.has_gradients
        # While this group sits out, its reductions are dropped, so no step is ever open. Call
        # `decide` all the same, since the gate counts the steps to find the end of the iteration.
        has_dropped_reductions = self._gate.sits_out and has_reduced
        if not self.has_open_step and not has_dropped_reductions:
            return
        if so_far.has_gradients:
            self.decide(objection=SkipReason.SKIPPED.value, turn=ANY_OPTIMIZER)
        else:
            self.decide(objection=SkipReason.BETWEEN_STEPS.value, turn=ONLY_REDUCTIONS)

    def _prepare_vote(self, turn: str) -> None:
        """Finish the step's bookkeeping, and issue the reductions that are still outstanding."""
        self._handle_missing_start()
        # After a transfer, the received state is kept for parts that the script registers late.
        # Drop that state now. It is an error if the script has still not registered all its parts.
        # Exception: a group that runs along or sits out may register a part later.
        self.live_state.drop_recovered(may_lack_parts=self._gate.sits_out or self.runs_along_now)
        self._gate.step_made(turn)
        # Warn of a loop like `for step in range(1000)`, if this process began after step 0.
        self.own_count.check_loop(self.known_step(), self.runtime)
        # If other groups make more backward passes in this step, take part in their reductions.
        self.uneven_passes.close(holds_state=not self.runs_along_now)
        self.modules.average_gradients()
        self.modules.flush()
        self.samples.before_vote()

    def _find_objection(self) -> str:
        error = self.step_so_far.error
        if error is not None:
            return f"{type(error).__name__}: {error}"
        return self.samples.check(self.stepper.contributions)

    def _note_commit(self, decision: StepResult) -> None:
        runtime = self.runtime
        checkpoints = self.live_state.checkpoints
        self.batches_committed += decision.participants
        self.commits += 1
        self._evaluator.step_committed(decision)
        # Stop postponing checkpoints. Normally `save_after_epoch` has done that already. But a
        # script that trains on without a sampler after its epochs may never reach that method.
        self.stepper.postpones_checkpoint = False
        if runtime.group_size > 1 and self.uneven_passes.may_be_uneven(decision.contributions):
            # Optional reductions work only while all groups make equally many passes in a step,
            # and from now on the groups may differ. Turn those reductions off in advance, because
            # this group's ranks could notice a mismatch at different times. A group of one rank
            # can wait until a mismatch happens (stepper.py).
            self.stepper.makes_optional = False
        is_first_group = self._main_rank.step_committed(runtime, tuple(decision.contributions))
        checkpoints.step_committed(decision.step, is_due=decision.saves, is_first=is_first_group)
        all_groups = max(decision.participants, self.announced_groups)
        self.times.step_committed(
            share=decision.participants / all_groups, groups=decision.participants
        )
        runtime.status.note_checkpoints(
            checkpoints.saved_at, checkpoints.failed_save, checkpoints.expects_save_since
        )
        runtime.log_if_back(decision.step, decision.contributions)

    def script_differs(self, text: str) -> None:
        """React to this group's script doing something else than the others. `text` says what.

        A group that runs along leaves the quorum. A group that sits out or waits for an iteration
        start does nothing. Any other group raises ConfigError.
        """
        if self.runs_along_now:
            self.stepper.along.step_aside(text)
        elif not self._gate.holds_step_back:
            raise ConfigError(text)

    def check_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raise ConfigError if the gradient of one of these parameters is never averaged."""
        # A script that reduces tensors by itself may have averaged any of them.
        if not self.step_so_far.has_script_reduction:
            self.modules.check_averaged(parameters)

    def _before_any_optimizer_steps(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Raise ConfigError if the optimizer would change wrapped weights before the vote.

        torch calls this hook before the step of every optimizer in the process, wrapped or not.
        In a script that wraps nothing, the hook also joins the job before the first update of a
        registered module.
        """
        is_within_backward = backward_pass_id() >= 0
        if self.has_open_step or is_within_backward:
            self.modules.refuse_early_step(optimizer)
        elif not self.has_ever_begun and self._is_first_local_step(optimizer):
            # Join now. Joining later would overwrite this update with the first group's weights.
            self.be_in_step()

    def _is_first_local_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether a script that wraps nothing is about to train a registered module."""
        if self._runtime is None or self._has_optimizer or self.rank_layout.has_wrapped_modules:
            return False
        # torch.distributed.checkpoint steps with a learning rate of 0, only to create the
        # optimizer's state. That is no training, so such parameter groups are left out.
        groups = [group for group in optimizer.param_groups if not has_zero_rate(group)]
        stepped = {id(parameter) for group in groups for parameter in group["params"]}
        modules = self.registry.modules.values()
        return any(id(weight) in stepped for module in modules for weight in module.parameters())

    def _contribution(self, is_of_backward: bool) -> tuple[Contribution, Reduction | None]:
        """Return what this rank tells the others about the samples that it drew for the step.

        If the script has several sources of samples, the second value is an extra reduction that
        tells the same for each source. Otherwise the second value is None.

        `is_of_backward` is True if the contribution is sent with the gradients of a backward pass.
        """
        drawn, source_headers = self.samples.contribution(is_of_backward=is_of_backward)
        return self.uneven_passes.with_current_weight(drawn), source_headers

    # ---- between steps

    def evaluate(
        self, batches: Iterable[Any], measure: Callable[[Any], Any], *, runs_modules: bool = True
    ) -> torch.Tensor:
        """Return the sum of `measure(batch)`, with the batches shared out over the groups.

        With `runs_modules`, all groups use the lowest-ranked group's module buffers in the call.
        """
        total, is_first_survivor = self._evaluator.run(
            self._evaluator.next_name(self.current_step),  # `next_name` calls `current_step()`
            batches,
            measure,
            copies=self.rank_layout.copies_of_all(),
            known_step=self.known_step(),
            runtime=self.runtime,
            runs_modules=runs_modules,
        )
        self._main_rank.evaluation_ended(self.runtime, is_first_survivor)
        return total

    def run_in_first_group(self, compute: Callable[[], Any]) -> torch.Tensor:
        """Call `compute` in the lowest-ranked group, and return its numbers in all groups.

        All groups call this together. If the first group delivers no result, as when it has died,
        each of the other groups calls `compute` itself.
        """
        # An evaluation gives its only batch to the first group, and the sum to all.
        return self.evaluate([None], lambda _: compute(), runs_modules=False)

    def _settle(self) -> None:
        if not self._gate.sits_out:
            self.stepper.settle()

    # ---- what the script spends its time on, for the status and for hang detection

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """Mark a block in which this group may keep the others waiting, and is not called stuck."""
        with self.runtime.timekeeper.script_section(name):
            yield

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Mark a block in which the script waits for a batch."""
        self._note_state_between_steps()
        try:
            with self.runtime.timekeeper.loading():
                yield
        except Exception as error:
            self.rescuing.error_of_draw = error
            raise

    def note_forward(self) -> None:
        """Note that a forward pass in training mode begins, for the timing of the step."""
        self.runtime.timekeeper.note_forward()

    def note_evaluation(self) -> None:
        """Note that a forward pass in eval mode begins. That may happen outside of a job, too."""
        if self._runtime is not None:
            self._runtime.timekeeper.note_evaluation()

    # ---- questions about this process's progress

    @property
    def runtime(self) -> MemberRuntime:
        """This process's connection to the job. Raises ConfigError unless the engine is running."""
        if self._runtime is None:
            raise ConfigError(_NOT_STARTED)
        return self._runtime

    @property
    def stepper(self) -> Stepper:
        """The Stepper that runs each step. Raises ConfigError unless the engine is running."""
        if self._runtime is None or self._stepper is None:
            raise ConfigError(_NOT_STARTED)
        return self._stepper

    @property
    def _has_optimizer(self) -> bool:
        return bool(self.registry.wrapped_optimizers)

    @property
    def is_running(self) -> bool:
        return self._runtime is not None

    @property
    def has_ever_begun(self) -> bool:
        """Whether this group has begun its first step, and so has fetched the job's state."""
        return self._stepper is not None and self._stepper.has_ever_begun

    @property
    def runs_along_now(self) -> bool:
        """Whether this group runs along in the current step."""
        return self._stepper is not None and self._stepper.along.is_learner

    @property
    def is_between_steps(self) -> bool:
        """Whether no step has begun, so that the state may yet be sent, replaced or saved."""
        return self._stepper is None or not self._stepper.is_in_step

    @property
    def has_open_step(self) -> bool:
        """Whether something was reduced since the last vote."""
        return self._stepper is not None and self._stepper.is_open

    @property
    def has_begun_batch(self) -> bool:
        """Whether a module was trained, or something was reduced, since the last vote."""
        return self.has_open_step or self.modules.are_used

    @property
    def is_evaluating(self) -> bool:
        """Whether `evaluate` has put the lowest-ranked group's buffers into the modules."""
        return self._evaluator.has_replaced_buffers

    # ---- questions about the job, and this group's place in it

    def current_step(self) -> int:
        """Return the job's step. If the script has an optimizer, join the job to learn it."""
        if self._runtime is not None and not self.has_ever_begun and self._has_optimizer:
            self.be_in_step()
        return self.known_step()

    def known_step(self) -> int:
        """Return how many committed steps this group knows of. This never joins."""
        if self._runtime is None or not self.has_ever_begun:
            return self._last_step
        step = self._runtime.view().step
        # The step is -1 while this member has no lineage.
        return step if step >= 0 else self._last_step

    def num_participants(self) -> int:
        runtime = self.runtime
        return len(runtime.full_members())

    def participating_rank(self) -> int | None:
        return self._main_rank.participating_rank(self.runtime)

    def is_main(self) -> bool:
        is_main = self._main_rank.is_main
        return is_main_before_first_step(self._place()) if is_main is None else is_main

    def is_first_in(self, quorum: Quorum) -> bool:
        """Return whether this group ranks lowest of the members that made the most recent step."""
        runtime = self.runtime
        return self._main_rank.first_among(runtime, quorum.member_ids) == runtime.view().member

    @property
    def is_alone(self) -> bool:
        """Whether no other group contributes to the current step."""
        return len(self.stepper.current_beginning().members) == 1

    def members(self) -> tuple[tuple[str, ...], str]:
        """Return the groups that share the samples out, in rank order, and this group.

        Each is named `replica#incarnation`. Within a step, every rank returns the groups that began
        the step, even if one has died since.

        A group that runs along is not in the list. It poses as the last member of the list, and
        returns that member's name as its own. Its script then makes as many passes as that member.
        """
        begun = self.stepper.current_beginning()
        me = begun.members[-1] if begun.is_learner else begun.member
        return tuple(map(str, begun.members)), str(me)

    def group_place(self) -> tuple[int, int]:
        """Return this rank's number within its replica group, and how many ranks that has."""
        return self.runtime.group_rank, self.runtime.group_size

    def lineage(self) -> str:
        """Return history, step and digest. They are equal on members with equal weights."""
        return str(self.runtime.view().lineage)

    def has_been_drained(self) -> bool:
        """Return whether this group has left the quorum, as it was asked to."""
        return self.runtime.view().has_left

    @property
    def announced_groups(self) -> int:
        """How many replica groups the job has when all are there."""
        return max(1, self._place().replica_groups)

    @property
    def ranks_per_group(self) -> int:
        """How many ranks each replica group has."""
        return self._place().group.size

    @property
    def rank_name(self) -> str:
        """`GROUP/RANK`, which stays the same when this rank is started again."""
        try:
            return self._place().rank_name
        except ConfigError:
            # `start()` will raise this error, or have the launcher restart this process in a group.
            return ""

    def _place(self) -> ManagerSettings:
        """Return the settings, which give this process's place in the job: lighthouse, group, rank.

        Before the start they are read at each call, since they may still change.
        """
        return self._settings or manager_settings(**self._arguments)

    # ---- the engine's own part of the state that a joiner fetches

    def _state_dict(self) -> dict[str, object]:
        return {
            "batches_committed": self.batches_committed,
            "comparison": self.comparison.state_dict(),
            "since_checkpoint_s": self.live_state.checkpoints.since_due_s,
            "turns": self._gate.optimizer_order.state_dict(),
            "entrances": self._gate.iteration_starts.state_dict(),
            "time": self.times.state_dict(),
            "announces_passes": self.uneven_passes.are_announced,
            "first_members": self.uneven_passes.first_members,
            "makes_optional": self._stepper is None or self._stepper.makes_optional,
            "has_named_running_along": self.advice.has_named_running_along,
        }

    def _load_state_dict(self, state: dict[str, Any]) -> None:
        self.comparison.load_state_dict(state["comparison"])
        self.rank_layout.state_replaced()
        self._gate.optimizer_order.load_state_dict(state["turns"])
        if self.live_state.is_from_checkpoint:
            # A checkpoint begins a new history, so two of the saved values are ignored:
            # - `first_members` describes the first step of the old history.
            # - `makes_optional` is False if the groups made different numbers of passes. But the
            #   script may have been fixed since.
            self.uneven_passes.first_members = []
        else:
            self.uneven_passes.first_members = state.get("first_members", [])
            self._gate.iteration_starts.load_state_dict(state.get("entrances", {}))
            self.advice.has_named_running_along = state.get("has_named_running_along", False)
            if self._stepper is not None:
                self._stepper.makes_optional = state.get("makes_optional", True)
        self.uneven_passes.are_announced = state.get("announces_passes", False)
        self.batches_committed = state["batches_committed"]
        self.times.load_state_dict(state["time"])
        self.live_state.checkpoints.state_replaced(state["since_checkpoint_s"])
