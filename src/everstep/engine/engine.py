"""The engine behind one Manager: it starts and ends its part in the job, reduces, and decides.

    start, end     connect to the lighthouse, and leave the job
    register       add an object of the script's to the job's state
    reduce         add a reduction to the step: a bucket of gradients, or a tensor of the script's
    decide         vote, and tell every part of the script what has become of the step

Steps begin in `engine.loop` (script_loop.py), and `engine.participant` answers questions
(participant.py). What exists only between `start` and `end` is the Session (session.py).

The wrappers in train/ call these as the script reaches them. All calls belong to the training
thread, except `drain` and `report_error`.
"""

import dataclasses
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from everstep.collectives.torch_private.new_schedulers import NEW_SCHEDULERS
from everstep.collectives.torch_private.optimizer_steps import before_optimizer_steps
from everstep.collectives.torch_private.patches import Undo
from everstep.core.batches.evidence import Objection
from everstep.core.types import MemberId
from everstep.engine.advice import Advice
from everstep.engine.batch_loop import BatchLoop
from everstep.engine.divergence.comparison import Comparison
from everstep.engine.evaluation.evaluator import Evaluator
from everstep.engine.joining.recovering import Recovery
from everstep.engine.joining.sliced_fetches import SlicedFetches
from everstep.engine.last_checkpoint import LastCheckpoint
from everstep.engine.last_lines import LastLines
from everstep.engine.loop.place import Tops
from everstep.engine.loop.turns import BY_SCRIPT, ONLY_REDUCTIONS
from everstep.engine.member.drain_on_sigterm import DrainOnSigterm
from everstep.engine.member.job_ranks import JobRanks
from everstep.engine.member.runtime import MemberRuntime
from everstep.engine.member.script_status import ScriptStatus
from everstep.engine.own_sigterm_handler import OwnSigtermHandler
from everstep.engine.participant import Participant
from everstep.engine.plain_steps import PlainSteps
from everstep.engine.range_loop import RangeLoop
from everstep.engine.ranks.copies import Copies
from everstep.engine.ranks.rank_layout import RankLayout
from everstep.engine.ranks.regrouping import start_again_as_groups
from everstep.engine.reductions.gather import gather
from everstep.engine.reductions.header import Contribution
from everstep.engine.reductions.reduction_log import Reduction, TensorReduction
from everstep.engine.reductions.same_batches import SameBatches
from everstep.engine.reductions.sample_sources import SampleSources
from everstep.engine.reductions.step_result import StepResult
from everstep.engine.reductions.uneven_passes import Announcement, UnevenPasses
from everstep.engine.rescue.committed_state import Rollback
from everstep.engine.rescue.rescuing import Rescuing
from everstep.engine.script_loop import ScriptLoop
from everstep.engine.session import Session, connect
from everstep.engine.state.generators import BorrowedGenerators
from everstep.engine.state.live_state import Checkpoints, LiveState
from everstep.engine.state.registry import Part, Registry, WrappedOptimizer
from everstep.engine.state.wrapped_modules import WrappedModules
from everstep.engine.step.script_reductions import AllReduce, checked_reduce_op
from everstep.engine.step.stepper import Stepper
from everstep.engine.step_so_far import StepSoFar
from everstep.engine.suspects.divergence_watch import DivergenceWatch
from everstep.engine.suspects.inquest import NO_COMPLAINT, Complaint, Inquest
from everstep.engine.unregistered_state import UnregisteredState
from everstep.errors import CannotTrain, ConfigError, GroupDrained
from everstep.inprocess.interrupt import at_early_end
from everstep.monitor.beats import here
from everstep.monitor.error_file import is_failure
from everstep.monitor.page import W_SIGNALLED
from everstep.settings.config import JoinMode, manager_settings
from everstep.settings.worker_environment import Grouping, grouping, has_lighthouse

# If the script passes none of these, this process's lighthouse and group come from the launcher.
PLACE_ARGUMENTS = ("lighthouse", "replica_group_id", "group_size")
_STALE_GRADIENTS = (
    "this group has taken over the job's state after its forward pass, so its gradients are "
    "outdated. To take the state over in time, call manager.start_step() before each forward pass"
)
_IS_IN_CHECKPOINT = "the checkpoint's weights have been trained on this batch already"
_ENDS_WITHOUT_STATE = (
    "the script's training has ended before this group had all of the job's state. It ends here, "
    "so that nothing uses its weights"
)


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
        max_skips: int,
    ) -> None:
        """`arguments` are those of `manager_settings`. The others are the Manager's."""
        self._arguments = arguments
        self._init_sync = init_sync
        self._host = host
        self._sigterm = DrainOnSigterm(self._on_sigterm) if drain_on_sigterm else None
        self.participant = Participant(arguments)
        self.numbers = self.participant.numbers
        self.times = self.participant.times
        self._own_handler = OwnSigtermHandler(self.participant, may_warn=drain_on_sigterm)
        self._changes_to_torch: list[Callable[[], Undo]] = []

        # These hold what the script has wrapped and registered.
        self.registry = Registry()
        comparison = self._comparison = Comparison(
            self.registry, compare_within, levels_without_majority=on_difference == "level"
        )
        self.live_state = LiveState(self.registry)
        self.positions = self.live_state.positions
        self._unregistered = UnregisteredState(self.live_state, self.participant)
        self.live_state.on_checked = self._unregistered.search
        self.modules = WrappedModules(self.registry)
        self.rank_layout = RankLayout(
            self.registry, comparison, runs_along=lambda: self.participant.runs_along_now
        )
        self.samples = SampleSources()
        self.generators = BorrowedGenerators()
        self.rescuing = Rescuing(self.live_state, comparison, self._poll_signals)
        self.inquest = Inquest(self.live_state, max_skips, self.participant.is_main)

        # These follow the script's loop.
        self.last_lines = LastLines(self.participant, self.live_state, self.rank_layout, comparison)
        self.loop = ScriptLoop(
            self.participant,
            self.live_state,
            self.modules,
            self.rescuing,
            self.inquest,
            self.last_lines,
            join_mode=join_mode,
            decide=self.decide,
        )
        self.ranges = RangeLoop(self.loop, self.participant, self.live_state, self.last_lines)
        self.batches = BatchLoop(self.ranges, self.loop, self.participant, self.gather_bytes)
        self._plain_steps = PlainSteps(
            self.participant, self.registry, self.modules, self.rank_layout, self.loop.be_in_step
        )
        # This is set while a wrapped optimizer updates the weights.
        self.is_updating = False
        self.advice = Advice(
            warn=lambda text, *values: self.participant.session.runtime.log.warning(text, *values),
            is_main=self.participant.is_main,
            is_resumed=lambda: self.live_state.is_from_checkpoint,
            is_before_first_step=lambda: self.participant.batches_committed == 0,
        )
        self.same_batches = SameBatches(self._warn_of_same_batches)
        self.uneven_passes = UnevenPasses(self.modules.in_order, self._announce_pass)
        self._evaluator = Evaluator(self.registry, self.participant.main_rank, self._settle)

        self.live_state.register(
            Part("everstep", self._state_dict, self._load_state_dict), may_replace=False
        )

    # ---- start and end

    def start(self) -> None:
        """Connect to the lighthouse. The group joins the job later, at its first step."""
        participant = self.participant
        if participant.is_running:
            raise ConfigError("the Manager has already been started")
        is_placed_by_launcher = all(self._arguments[name] is None for name in PLACE_ARGUMENTS)
        if is_placed_by_launcher and has_lighthouse() and not dist.is_initialized():
            # To join, a worker needs a replica group id. It has none if the agent has started all
            # workers as one torch.distributed world, as torchrun does. In that case this call has
            # the agent restart the workers as groups. Otherwise the call returns at once.
            start_again_as_groups()
        settings = manager_settings(**self._arguments)
        runtime = connect(
            settings,
            self._host,
            init_sync=self._init_sync,
            start_step=participant.known_step(),
            held_number=participant.numbers.held_number,
        )
        fetches = SlicedFetches(runtime, self.rank_layout.may_hold_copies)
        fetches.open()
        recovery = Recovery(runtime, self.live_state, self._comparison, fetches)
        recovery.held.may_lack_rank_zeros_state = self._may_lack_rank_zeros_state
        stepper = Stepper(
            runtime,
            recovery,
            self._comparison,
            self._contribution,
            self.loop,
            self.inquest,
        )
        divergence = DivergenceWatch(runtime, self._comparison, participant.is_main)
        session = Session(settings, runtime, recovery, stepper, divergence)
        self.inquest.manager_starts()
        participant.session_begins(session)
        self.rank_layout.start(runtime.siblings, is_placed_by_launcher=is_placed_by_launcher)
        if settings.lighthouse is not None:
            watch = self.advice.watch_default_group(
                runtime,
                has_other_groups=lambda: (
                    max(participant.announced_groups, participant.num_participants()) > 1
                ),
                has_ever_begun=lambda: participant.has_ever_begun,
            )
            session.at_end.callback(watch.stop)
        if self._sigterm is not None:
            self._sigterm.install()
        self._open_checkpoints()
        # A Manager without a `with` block ends when its restartable function fails.
        at_early_end(self.end)
        self.at_end(before_optimizer_steps(self._plain_steps.before_step))
        self.at_end(NEW_SCHEDULERS.watch())
        self.loop.session_begins(session)
        self.last_lines.session_begins()
        for change in self._changes_to_torch:
            self.at_end(change())

    def _may_lack_rank_zeros_state(self) -> bool:
        """Return whether the script may have left the loading of its first state to rank 0."""
        if self.ranges.world is not None:
            return self.ranges.world.relies_on_rank_zero
        # A trainer loads on every rank. The native loop has no collectives before its first step,
        # so a script that names a start has loaded that itself. And only automatic groups are
        # certain to include a group 0.
        return (
            not self.last_lines.is_of_trainer
            and self.participant.numbers.is_told_of_other_group_zero
            and self.participant.session.recovery.held.scripts_step == 0
            and grouping() is Grouping.AUTOMATIC
        )

    @property
    def job_ranks(self) -> JobRanks:
        """This process's numbers in the whole job. Raises ConfigError if they cannot be known."""
        return self.participant.numbers.job_ranks()

    @property
    def status(self) -> ScriptStatus:
        """What the job's status shows of this script."""
        return self.participant.status

    @property
    def step_so_far(self) -> StepSoFar:
        """What the script has done since the last vote. Only the engine changes it."""
        return self.loop.step_so_far

    def while_running(self, change: Callable[[], Undo]) -> None:
        """Make this change to torch whenever the Manager runs, and undo it at each end."""
        self._changes_to_torch.append(change)
        if self.participant.is_running:
            self.at_end(change())

    def at_end(self, undo: Undo) -> None:
        """Call `undo` when the running Manager ends, to take back a change to torch."""
        self.participant.session.at_end.callback(undo)

    def end(self, error: BaseException | None, *, has_finished: bool = False) -> None:
        """Leave the job. `error` is the exception that ends the script, if one does.

        `has_finished` tells the lighthouse that the training is complete. The lighthouse needs that
        to stop returned groups. Their scripts may count steps from 0 again, and would train past
        the job's end (core/lighthouse/state/ending.py).
        """
        if not self.participant.is_running:
            return
        session = self.participant.session
        try:
            so_far = self.loop.step_so_far
            had_batch = self.inquest.script_ends(error, session.runtime, so_far.current_batch)
            is_at_end = self.ranges.has_run_out or self.last_lines.has_run_out
            if not is_at_end and (error is None or not is_failure(error)):
                self._own_handler.script_ends_early()
            self.loop.script_ends(is_interrupted=error is not None)
            if error is None:
                self.ranges.script_finishes()
                session.divergence.judge_latest_step()
            self.last_lines.follows_job = self.loop.own_count.ends_with_job
            self.last_lines.manager_ends(
                error, had_batch=had_batch, was_within_step=so_far.has_forward
            )
            if self.ranges.world is not None and isinstance(error, GroupDrained | None):
                self.ranges.world.script_ends()
            self.rescuing.script_ends(error)
        finally:
            self._leave(error, has_finished=has_finished)

    def _leave(self, error: BaseException | None, *, has_finished: bool) -> None:
        session = self.participant.session
        runtime = session.runtime
        session.at_end.close()
        self.participant.session_ends()
        self.rank_layout.end()
        is_on_purpose = error is None or (isinstance(error, SystemExit) and not error.code)
        if is_on_purpose:
            self.participant.times.stop()
        committed = self.rescuing.state
        try:
            session.recovery.catch_up.close()
            runtime.has_finished = has_finished
            # A group that must leave may be anywhere in its next step.
            must_leave = runtime.view().is_departing or isinstance(error, CannotTrain)
            is_amid_step = must_leave and committed.step is not None
            checkpoint = LastCheckpoint(
                self.participant.known_step(),
                runtime,
                self.live_state,
                self.participant.main_rank,
                session.recovery,
            )
            try:
                if has_finished and session.stepper.has_returned_members:
                    # Write the checkpoint before leaving, because the returned groups end once this
                    # group has left. If this group dies while it writes, they still hold the state.
                    checkpoint.write_before_leaving()
            finally:
                runtime.__exit__(None, error, None)
            # A script that has failed writes no last checkpoint: its weights may be half updated.
            if is_on_purpose or isinstance(error, CannotTrain):
                if not isinstance(error, GroupDrained) and not must_leave:
                    self._warn_if_without_step(runtime)
                checkpoint.write_after_leaving(committed.read if is_amid_step else None)
        finally:
            committed.forget()
            self.rescuing.close()
            if self._sigterm is not None:
                self._sigterm.remove()

    def _warn_if_without_step(self, runtime: MemberRuntime) -> None:
        # A script that ends before its range loop has chosen not to train, as with `--evaluate`.
        if self.loop.gate.awaits_range_loop:
            return
        if self.registry.wrapped_optimizers and not self.participant.has_ever_begun:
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
        if not self.participant.is_running:
            return
        session = self.participant.session
        ends_without_state = error is None and session.recovery.catch_up.is_inexact
        if ends_without_state:
            session.runtime.log.warning(_ENDS_WITHOUT_STATE)
        self.end(error, has_finished=error is None)
        if ends_without_state:
            raise GroupDrained

    def drain(self) -> None:
        """Ask to leave the job at a step boundary. Any thread may call this."""
        self.participant.session.runtime.ask_to_leave(self._arguments["drain_grace_s"])

    def _poll_signals(self) -> None:
        if self._sigterm is not None:
            self._sigterm.poll()

    def _on_sigterm(self) -> None:
        # A group that has left may be writing the last checkpoint, so it ignores the signal.
        if self.participant.is_running:
            self.last_lines.was_signalled = True
            self.drain()

    # ---- what the script hands over

    def register(self, part: Part) -> None:
        """Add a part to the job's state.

        If this group has fetched the job's state already, the new part is loaded from that state at
        the next forward pass or vote.
        """
        self.live_state.register(part, may_replace=self.participant.has_ever_begun)

    def load_unless_forward_follows(self, name: str) -> None:
        """Load the job's state into a newly registered part, since the script may use it at once.

        Exception: if the step's forward pass is still to come, that pass loads the part instead.
        Until then the script may still be setting the part up. It may make a scheduler for a new
        optimizer, for example.
        """
        so_far = self.loop.step_so_far
        has_run_forward = so_far.has_forward or so_far.has_gradients
        # Only a wrapped module tells the engine of its forward pass.
        is_forward_ahead = not has_run_forward and self.modules.wrapped_so_far > 0
        if not is_forward_ahead:
            self.live_state.load_if_late(name)

    def add_optimizer(self, name: str, optimizer: WrappedOptimizer) -> str:
        """Note a wrapped optimizer, and return the `turn` that identifies it to `decide`."""
        self.registry.wrapped_optimizers[name] = optimizer
        return self.loop.add_optimizer(name)

    def skip_nonfinite_steps(self) -> None:
        """Note that an optimizer refuses gradients that are not finite, so the probes are exact."""
        self.inquest.probes.are_exact = True

    def add_rollback(self, name: str, rollback: Rollback) -> None:
        """Say what a step changes in this module before it commits (rescue/committed_state.py)."""
        self.rescuing.state.rollbacks[name] = rollback

    def note_own_checkpoint(self) -> None:
        """Note that the script has just written or read a checkpoint of its own."""
        self.live_state.checkpoints.saved_at = time.monotonic()

    def resume_from_own_checkpoint(self, state: Mapping[str, Any]) -> None:
        self.positions.step = state["step"]
        self.participant.resume_at(state["step"])
        self.participant.load_counts(state, is_from_checkpoint=True)
        self.note_own_checkpoint()

    @property
    def has_script_resumed(self) -> bool:
        """Whether the script has loaded a checkpoint of its own. Ask before the group joins."""
        place = self.loop.cursor.place
        has_later_start = bool(place.ranges and place.number)
        has_loaded_counts = self.participant.batches_committed != 0
        return has_loaded_counts or (has_later_start and not self.live_state.has_checkpointer)

    def set_checkpoints(self, checkpoints: Checkpoints) -> None:
        if self.live_state.has_checkpointer:
            raise ConfigError("this manager has a Checkpointer already")
        if self.participant.has_ever_begun:
            raise ConfigError(
                "make the Checkpointer before the first step: the job may begin with a checkpoint"
            )
        self.live_state.checkpoints = checkpoints
        if self.participant.is_running:
            self._open_checkpoints()

    def _open_checkpoints(self) -> None:
        participant = self.participant
        if self.live_state.has_checkpointer:
            # `open` below takes this rank's place in its replica group. But in a job without a
            # lighthouse, the workers may still be one torch.distributed world. So first have the
            # agent restart such workers as groups, unless they might hold parts of one model.
            self.rank_layout.ask_for_groups()
        self.live_state.checkpoints.open(*participant.group_place())
        if newest := self.live_state.checkpoints.newest():
            participant.resume_at(newest)
        self.rescuing.start(participant.session.runtime, participant.main_rank, self.modules)

    def prove_checkpoint(self, step: int, doubt: Callable[[Sequence[int]], None]) -> frozenset[int]:
        """Call `Comparison.prove_checkpoint` for other groups and for copies, if there are any."""
        comparisons = self.rank_layout.comparisons
        if len(self.participant.main_rank.last_members) > 1:
            comparisons.append(self._comparison)
        return frozenset().union(*(each.prove_checkpoint(step, doubt) for each in comparisons))

    def prove_last_checkpoint(self, step: int) -> None:
        """Compare all weights shortly before `step`, with which the training ends."""
        if self.live_state.has_checkpointer:
            for comparison in (self._comparison, *self.rank_layout.comparisons):
                comparison.ask_before_end(step)

    # ---- reductions

    def reduce(self, reduction: Reduction) -> None:
        """Add gradients to the step. `complete_reductions` waits for them."""
        self.loop.before_reduction(is_of_backward=True)
        self.loop.step_so_far.has_gradients = True
        if not self.loop.gate.sits_out:
            self.participant.session.stepper.append(reduction)

    def reduce_of_backward(self, reduction: Reduction) -> None:
        """Add a wrapped module's gradients to the step, and vote no if they are outdated."""
        self.loop.stale_gradients.backward_runs()
        self.reduce(reduction)
        # The gradients of a group that runs along do not count anyway.
        if not self.loop.stale_gradients.are_stale or self.participant.runs_along_now:
            return
        lineage = self.participant.session.runtime.view().lineage
        # Before a history's first step, `init_sync` copies weights that the groups usually share.
        is_first_step = lineage is not None and lineage.is_before_first_step
        if self.live_state.is_from_checkpoint or not is_first_step:
            self.report_error(RuntimeError(_STALE_GRADIENTS))

    def count_for_nothing(self) -> None:
        """Give this group no weight in the rest of the step. Its batches still count as used."""
        self.loop.step_so_far.is_weightless = True

    def defer(self, reduction: Reduction) -> None:
        """Add a reduction that waits for earlier ones of its unit (`Stepper.defer`)."""
        if not self.loop.gate.sits_out:
            self.participant.session.stepper.defer(reduction)

    def issue_deferred(self) -> None:
        self.participant.session.stepper.issue_deferred()

    def complete_reductions(self) -> None:
        """Block until every reduction so far has its result, or the step is aborted."""
        loop = self.loop
        if not loop.gate.sits_out:
            self.participant.session.stepper.complete()
            if loop.cursor.replay is not None:
                loop.cursor.check_replay()
            loop.cursor.offset.reductions += 1

    def reduce_optional(self, reduction: Reduction) -> None:
        """Make a reduction that the step can do without, and wait for it.

        The broadcast of buffers before a forward pass is one. It is skipped while this group sits
        out or waits for an iteration start, and once optional reductions have been turned off.
        """
        stepper = self.participant.session.stepper
        if not self.loop.gate.holds_step_back and stepper.makes_optional:
            stepper.reduce_optional(reduction)

    def gather_bytes(self, own: bytes) -> dict[MemberId, bytes]:
        """Exchange a value with the same rank of the other groups, as a part of the current step.

        Every rank of every member must call this at the same place. It returns the values of the
        members that have delivered one, in the order of their ranks. An empty value is none, and
        neither is that of a group that runs along. If the step commits, all got the same result.
        """
        self.loop.before_reduction()
        if self.loop.gate.sits_out:
            return {}
        stepper = self.participant.session.stepper

        def reduce(reduction: Reduction) -> None:
            stepper.append(reduction)
            stepper.complete()

        stepper.get_ready()
        values = gather(own, stepper.current_beginning().member, reduce, "a gather") or {}
        return {member: value for member, value in values.items() if value}

    def _announce_pass(self, numbers: torch.Tensor, *, waits: bool) -> None:
        """Tell the other members of a backward pass (uneven_passes.py)."""
        self.loop.before_reduction(is_of_backward=True)
        if self.loop.gate.sits_out:
            return
        session = self.participant.session
        announcement = Announcement(numbers, lambda: session.runtime.process_group)
        session.stepper.append(announcement)
        session.stepper.end_unit(is_awaited=False)
        if waits:
            session.stepper.wait_for(announcement)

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
            self.loop.get_ready()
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
        self.loop.before_reduction()
        self.loop.step_so_far.has_script_reduction = True
        # This is `saves.has_agent_signalled()`, without the cost of a call.
        if here.words[W_SIGNALLED]:
            self._own_handler.pass_notice_on()
        if self.loop.gate.sits_out:
            return AllReduce(None, reduction)
        stepper = self.participant.session.stepper
        stepper.append(reduction, is_scripts_own=True)
        stepper.end_unit(is_awaited=False)
        return AllReduce(stepper, reduction, self.loop.cursor.offset)

    # ---- a step is decided

    def report_error(self, error: Exception, objection: Objection = Objection.OTHER) -> None:
        """Vote no on the current step. Any thread may call this, and the first error counts."""
        so_far = self.loop.step_so_far
        if so_far.error is None:
            so_far.error = error
            why = f"{type(error).__name__}: {error}"
            so_far.complaint = Complaint(objection, why, so_far.current_batch)

    def decide(self, objection: str = "", turn: str = BY_SCRIPT) -> StepResult:
        """End the step: vote, handle any failure, and return the outcome, which all members share.

        A non-empty `objection` makes this group vote no, and says why the script skips the update.
        An aborted step's samples are normally drawn again. But after an `objection` they count
        toward the next step instead, and are recorded as used if that step commits.
        Exception: if this group is left out, the step is handled like any other aborted step.

        `turn` names the optimizer whose step it is, as `add_optimizer` has returned it.
        """
        if objection and self.loop.step_so_far.has_gradients:
            self.modules.restore_nonfinite_buffers()
        self._prepare_vote(turn)
        gate = self.loop.gate
        replay = self.loop.cursor.replay
        is_replayed = replay is not None and replay.repeats_steps and turn != ONLY_REDUCTIONS
        if gate.sits_out:
            decision = gate.sit_step_out(self.participant.known_step())
            self.inquest.probes.end_attempt()
        else:
            decision = self._vote(_IS_IN_CHECKPOINT if is_replayed else objection)
        self._note_outcome(decision, turn)
        # The script itself may skip an update, as a GradScaler does. The samplers then do not go
        # back, and the modules keep their finite buffers as if the step had committed.
        is_skipped = bool(objection) and not decision.is_left_out and not is_replayed
        self._end_step(decision, turn, is_skipped=is_skipped)
        return decision

    def _note_outcome(self, decision: StepResult, turn: str) -> None:
        """Note where the job and this group stand. Raises if the group cannot go on from there."""
        self.loop.gate.step_decided(decision, turn)
        self.participant.step_decided(decision)
        if decision.committed:
            self._note_commit(decision)
        if decision.is_left_out:
            self.participant.main_rank.left_out()
            self.loop.check_keeps_place(is_left_out=True)
        self.advice.step_decided(
            decision,
            has_script_reduction=self.loop.step_so_far.has_script_reduction,
            join=self.participant.session.stepper.along.mode,
        )

    def _end_step(self, decision: StepResult, turn: str, *, is_skipped: bool) -> None:
        """Let each part keep or take back what it has done in the step."""
        loop = self.loop
        # The script goes on to update its weights, or to its own code at the end of an iteration.
        if decision.committed or (not is_skipped and loop.gate.may_end_iteration()):
            self.rescuing.state.forget()
        # The loop asks what the samplers have drawn, so it comes before them.
        loop.step_decided(
            decision, turn, has_drawn=loop.tops is Tops.DRAWS and self.samples.have_drawn
        )
        self.uneven_passes.step_decided(is_committed=decision.committed)
        self.modules.step_decided(keeps_buffers=decision.committed or is_skipped)
        self.samples.step_decided(decision, is_skipped=is_skipped)
        self.same_batches.step_decided(decision, self.participant.member)
        if loop.tops is Tops.RANGE:
            self.ranges.step_decided(decision)
        # Compare the weights between this group's ranks. A group that runs along skips that, since
        # its ranks fetch the state at different speeds. `step_committed` numbers the steps from
        # 0, whereas `decision.step` is 1 after the first commit.
        if decision.committed and not decision.ran_along:
            self.rank_layout.step_committed(decision.step - 1)

    def update(self, step: Callable[[], object]) -> None:
        """Call a wrapped optimizer's own `step`, now that the step has committed."""
        self.is_updating = True
        try:
            step()
        finally:
            self.is_updating = False

    def _prepare_vote(self, turn: str) -> None:
        """Finish the step's bookkeeping, and issue the reductions that are still outstanding."""
        self.loop.before_reduction()
        runs_along = self.participant.runs_along_now
        # After a transfer, the received state is kept for parts that the script registers late.
        # Drop that state now. It is an error if the script has still not registered all its parts.
        # Exception: a group that runs along or sits out may register a part later.
        self.live_state.drop_recovered(may_lack_parts=self.loop.gate.sits_out or runs_along)
        self.loop.step_made(turn)
        # If other groups make more backward passes in this step, take part in their reductions.
        self.uneven_passes.close(holds_state=not runs_along)
        if turn != ONLY_REDUCTIONS or not self.loop.step_so_far.is_between_iterations:
            self.modules.average_gradients()
        self.modules.flush()
        self.samples.before_vote()

    def _vote(self, objection: str) -> StepResult:
        """Have the step decided, and keep what tells who is to blame if it has gone wrong."""
        session = self.participant.session
        complaint = NO_COMPLAINT

        def find_objection() -> str:
            nonlocal complaint
            if objection:
                complaint = Complaint(Objection.NO_STEP, objection)
            elif self.loop.step_so_far.complaint.why:
                complaint = self.loop.step_so_far.complaint
            elif why := self.samples.check(session.stepper.contributions):
                complaint = Complaint(Objection.OTHER, why)
            return complaint.why

        decision, attempt = session.stepper.decide(find_objection)
        probes = self.inquest.probes.end_attempt()
        if decision.is_left_out:
            self.loop.gate.left_out_in_vote()
            return decision
        self.inquest.step_decided(decision, attempt, complaint, probes)
        if decision.committed and not decision.ran_along:
            session.divergence.step_committed(decision.step, probes)
        return decision

    def _note_commit(self, decision: StepResult) -> None:
        main_rank = self.participant.main_rank
        runtime = self.participant.session.runtime
        checkpoints = self.live_state.checkpoints
        self._evaluator.step_committed(decision)
        if runtime.group_size > 1 and self.uneven_passes.may_be_uneven(decision.contributions):
            # Optional reductions work only while all groups make equally many passes in a step,
            # and from now on the groups may differ. Turn those reductions off in advance, because
            # this group's ranks could notice a mismatch at different times. A group of one rank
            # can wait until a mismatch happens (stepper.py).
            self.participant.session.stepper.allow_optional(False)
        is_first_group = main_rank.step_committed(runtime, tuple(decision.contributions))
        checkpoints.step_committed(decision.step, is_due=decision.saves, is_first=is_first_group)
        runtime.status.note_checkpoints(
            checkpoints.saved_at, checkpoints.failed_save, checkpoints.expects_save_since
        )
        runtime.log_if_joined(decision.step, decision.contributions)
        if self.participant.commits >= self._unregistered.due_at:
            self._unregistered.look()
        if self._own_handler.may_warn:
            self._own_handler.first_step_committed()
        if self.last_lines.is_after_loop:
            self.last_lines.training_goes_on()

    def _warn_of_same_batches(self, alike: Sequence[MemberId], groups: int) -> None:
        if self.participant.session.runtime.group_rank == 0:
            self.advice.same_batches([member.replica_id for member in alike], groups)

    def script_differs(self, text: str) -> None:
        """React to this group's script doing something else than the others. `text` says what.

        A group that runs along leaves the quorum. A group that sits out or waits for an iteration
        start does nothing. Any other group raises ConfigError.
        """
        if self.participant.runs_along_now:
            self.participant.session.stepper.along.step_aside(text)
        elif not self.loop.gate.holds_step_back:
            raise ConfigError(text)

    def check_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raise ConfigError if the gradient of one of these parameters is never averaged."""
        # A script that reduces tensors by itself may have averaged any of them.
        if not self.loop.step_so_far.has_script_reduction:
            self.modules.check_averaged(parameters)

    def _contribution(self, is_of_backward: bool) -> tuple[Contribution, Reduction | None]:
        """Return what this rank tells the others about the samples that it drew for the step.

        If the script has several sources of samples, the second value is an extra reduction that
        tells the same for each source. Otherwise the second value is None.

        `is_of_backward` is True if the contribution is sent with the gradients of a backward pass.
        """
        drawn, source_headers = self.samples.contribution(is_of_backward=is_of_backward)
        drawn = self.same_batches.with_fingerprint(drawn)
        if self.loop.step_so_far.is_weightless:
            drawn = dataclasses.replace(drawn, weight=0)
        return self.uneven_passes.with_current_weight(drawn), source_headers

    # ---- between steps

    def evaluate(
        self, batches: Iterable[Any], measure: Callable[[Any], Any], *, runs_modules: bool = True
    ) -> torch.Tensor:
        """Return the sum of `measure(batch)`, with the batches shared out over the groups.

        With `runs_modules`, all groups use the lowest-ranked group's module buffers in the call.
        """
        runtime = self.participant.session.runtime
        total, is_first_survivor = self._evaluator.run(
            self._evaluator.next_name(self.loop.current_step),  # `next_name` calls `current_step()`
            batches,
            measure,
            copies=self.rank_layout.copies_of_all(),
            known_step=self.participant.known_step(),
            runtime=runtime,
            runs_modules=runs_modules,
        )
        self.participant.main_rank.evaluation_ended(runtime, is_first_survivor)
        return total

    def run_in_first_group(self, compute: Callable[[], Any]) -> torch.Tensor:
        """Call `compute` in the lowest-ranked group, and return its numbers in all groups.

        All groups call this together. If the first group delivers no result, as when it has died,
        each of the other groups calls `compute` itself.
        """
        # An evaluation gives its only batch to the first group, and the sum to all.
        return self.evaluate([None], lambda _: compute(), runs_modules=False)

    def _settle(self) -> None:
        if not self.loop.gate.sits_out:
            self.participant.session.stepper.settle()

    @property
    def is_evaluating(self) -> bool:
        """Whether `evaluate` has put the lowest-ranked group's buffers into the modules."""
        return self._evaluator.has_replaced_buffers

    # ---- the engine's own part of the state that a joiner fetches

    def _state_dict(self) -> dict[str, object]:
        return {
            "batches_committed": self.participant.batches_committed,
            "comparison": self._comparison.state_dict(),
            "since_checkpoint_s": self.live_state.checkpoints.since_due_s,
            "inquest": self.inquest.state(),
            "positions": self.live_state.positions.unclaimed,
            **self.loop.state_dict(),
            "progress": self.ranges.progress.state(),
            "time": self.participant.saved_time(),
            "announces_passes": self.uneven_passes.are_announced,
            "first_members": self.uneven_passes.first_members,
            "makes_optional": self.participant.makes_optional,
            "has_named_running_along": self.advice.has_named_running_along,
            "named_unregistered": self._unregistered.named,
        }

    def _load_state_dict(self, state: dict[str, Any]) -> None:
        self._comparison.load_state_dict(state["comparison"])
        self._comparison.ask_at_next_vote()
        self.rank_layout.state_replaced()
        self.loop.load_state_dict(state)
        self.ranges.progress.load_state(state, self.participant.known_step())
        self.inquest.load_state(state.get("inquest"))
        self.live_state.positions.unclaimed = state.get("positions", "")
        if self.live_state.is_from_checkpoint:
            # A checkpoint begins a new history, so two of the saved values are ignored:
            # - `first_members` describes the first step of the old history.
            # - `makes_optional` is False if the groups made different numbers of passes. But the
            #   script may have been fixed since.
            self.uneven_passes.first_members = []
        else:
            self.uneven_passes.first_members = state.get("first_members", [])
            self.advice.has_named_running_along = state.get("has_named_running_along", False)
            self._unregistered.named = list(state.get("named_unregistered", ()))
            self.participant.session.stepper.allow_optional(state.get("makes_optional", True))
        self.uneven_passes.are_announced = state.get("announces_passes", False)
        self.participant.load_counts(state, is_from_checkpoint=self.live_state.is_from_checkpoint)
        self.live_state.checkpoints.state_replaced(state["since_checkpoint_s"])
