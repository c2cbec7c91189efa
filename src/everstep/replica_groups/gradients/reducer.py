"""Averages a wrapped module's gradients over the replica groups, by hooks that run at these points:

    before the forward pass     the step begins, so that a joiner has the job's weights
    a gradient is ready         each bucket that is complete now is reduced
    the backward pass ends      the rest is reduced, and all results are waited for

replica_groups/ddp.py makes one Reducer for each module that a script wraps.

A group's ranks hold *copies* if each has the whole module. They then reduce-scatter each bucket
among themselves, average one slice each with the other groups, and all-gather the slices. An
*early* gather runs during the backward pass, and is repeated if its result proves not to be final.
Without copies, a rank averages whole buckets with the same rank of the other groups.

trained_parameters.py keeps the buckets and the parameters' hooks, and backward_pass.py detects the
end of a pass. The module's own hook, `BeforeForward`, is at the end of this file.
"""

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from everstep.core.types import Quorum
from everstep.errors import ConfigError
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.ranks.copied_gradients import CopiedGradients
from everstep.replica_groups.engine.ranks.copies import Copies
from everstep.replica_groups.engine.ranks.inner_parallelism import (
    changes_gradients_at_the_end,
    count_fsdp2_modules,
    fsdp2_reduce_dtypes,
    parameters_in_order,
    redistribute_gradient,
)
from everstep.replica_groups.engine.reductions.buckets import BUCKET_BYTES, GradientReduction
from everstep.replica_groups.engine.reductions.module_buffers import (
    Broadcast,
    ModuleBuffers,
    buffers_of,
    parameters_of,
)
from everstep.replica_groups.gradients.backward_pass import BackwardPass, PassEndWatcher
from everstep.replica_groups.gradients.bucket_views import BucketViews
from everstep.replica_groups.gradients.shared_buffers import SharedBuffers
from everstep.replica_groups.gradients.stand_ins import StandIns
from everstep.replica_groups.gradients.trained_parameters import TrainedParameters
from everstep.state.sharded import is_sharded
from everstep.torch_private.backward import backward_pass_id
from everstep.torch_private.modules import flat_parameters
from everstep.torch_private.streams import current_stream
from everstep.torch_private.tracing import is_within_transform, untraced

# A warning is logged when one step has had this many backward passes.
WARN_AFTER_PASSES = 100
# If a group's ranks hold copies, a bucket takes three collectives, where torch's DDP has one, and
# each rank reduces only a slice of it with the other groups. So on GPUs it is this many times as
# large.
BUCKET_GROWTH = 3
PASSES_WITHOUT_STEP = (
    "%d backward passes since the last step: until the next step nothing is committed, and no "
    "group can join. Step an es.Optimizer, or call manager.should_commit() before you change the "
    "weights. To accumulate gradients, use no_sync()"
)
# bfloat16 has 8 significant bits, so a sum of this many equal terms grows no further.
BFLOAT16_TERMS_MAX = 256
_SUMS_IN_BFLOAT16 = (
    "the gradients of %d replica groups are added up in bfloat16, which may round the later terms "
    "away and make the average too small. Pass reduce_dtype=torch.float32 to "
    "es.DistributedDataParallel, or use fewer and larger groups"
)

# The newest reducer of each module.
_reducers: weakref.WeakKeyDictionary[torch.nn.Module, weakref.ref[Reducer]] = (
    weakref.WeakKeyDictionary()
)


class Reducer:
    """Averages one module's gradients. Its `state_dict` records which parameters are trained."""

    def __init__(
        self, engine: EngineApi, module: torch.nn.Module, name: str, *, init_sync: bool = True
    ) -> None:
        """`init_sync` matters only for a module that is wrapped after the first step has begun.

        If it is True, all groups take the first member's weights. Otherwise each keeps its own.
        """
        self._name = name
        self._engine = engine
        # Probes record whether this rank's gradients are finite, before the average hides where a
        # NaN came from.
        self._probes = engine.probes
        self._module = module
        self._parameters = parameters_in_order(module)
        self._parameter_ids = frozenset(map(id, self._parameters))
        self._is_sharded = any(map(is_sharded, self._parameters))
        self._fsdp2_module_count = count_fsdp2_modules(module)
        self.buffers = SharedBuffers(engine, module)
        engine.add_rollback(name, self.buffers.before_this_step)
        # `torch.func` replaces the parameters during its calls. This puts the real ones back while
        # a step begins, which may send or load them.
        self._stand_ins = StandIns(module)
        self._trained = TrainedParameters(self._parameters, self._weak_gradient_hook())
        self._trained.reduce_as(fsdp2_reduce_dtypes(module))
        if not engine.has_joined:
            engine.add_listener(self._trained)
        self.views = BucketViews(self._parameters)
        # The size of a bucket, if the script has chosen one.
        self.bucket_bytes: int | None = None
        # `_install_hooks` sets this.
        self._forward_hook: RemovableHandle | None = None

        # Whether backward passes may reduce their gradients. This is False within `no_sync()`.
        self.is_syncing = True
        # True under accelerate, where the script never sees the wrapper. A call of the module then
        # counts as a call of the wrapper.
        self.is_wrapper_hidden = False
        # Empty unless the job's weights, from another group or a checkpoint, did not fit the module
        # and were not loaded. replica_groups/ddp.py then lists here the `state_dict()` keys that differ.
        self.differing: list[str] = []
        # A joiner may receive values for buffers and submodules that its script has not created
        # yet. These *late entries* wait here until the script creates them.
        self.late_entries = engine.keep_late_entries(name, module)
        # Normally True. A module that is wrapped with `init_sync` after the first step has begun
        # needs the first member's weights. The flag is then False until the module's first forward
        # pass broadcasts those weights.
        self._are_weights_shared = not (init_sync and engine.has_joined)
        self._has_checked_sharding = False

        # Before the first pass, `_find_copies` finds out whether this group's ranks hold copies of
        # the module. If they do not, `_copies` and `_copied_gradients` stay None.
        self._has_looked_for_copies = False
        self._copies: Copies | None = None
        self._copied_gradients: CopiedGradients | None = None

        # These describe the current step: whether a forward pass has trained the module, how many
        # backward passes were reduced, and the backward pass that is under way.
        self.is_used = False
        self.passes = 0
        self._pass: BackwardPass | None = None
        self._pass_ends = PassEndWatcher()
        # torch's DDP averages only the backward pass that follows a call of the wrapper.
        self.was_wrapper_called = False
        # Whether the step's latest averaged pass has bypassed the wrapper.
        self.has_averaged_unlike_ddp = False

        # torch's DDP or FSDP1 within the module keeps the gradients in buffers of its own.
        self._has_other_owner = changes_gradients_at_the_end(module)
        # To overlap is safe only if a gradient is final when its hook runs. It is not final if
        # torch's DDP or FSDP1 changes it at the end of the pass, or if autograd adds to it twice in
        # one pass.
        self._may_overlap = not self._has_other_owner
        # Whether the next pass does overlap. The first pass never does: it shows whether autograd
        # adds to a gradient twice. And no pass does if the script has wrapped several modules,
        # since each member might complete the modules' buckets in a different order.
        self._overlaps = False

        self._install_hooks()

    def _install_hooks(self) -> None:
        module = self._module
        # A restartable function that is called again may wrap the same module for a new Manager.
        earlier = _reducers[module]() if module in _reducers else None
        if earlier is not None and not earlier._engine.is_running:
            earlier.remove_hooks()
        _reducers[module] = weakref.ref(self)

        # This call hooks the parameters that are trained.
        self._trained.buckets()
        # With FSDP1, autograd may give a gradient to the flat parameters alone.
        for flat in flat_parameters(module):
            self._trained.hook(flat)
        hook = BeforeForward(weakref.ref(self._engine), self.before_forward, module)
        if len(self.buffers.all):
            hook.prepare_buffers = self._before_module_is_called
        # Our hook loads a joiner's weights, so it must run before FSDP2's hook gathers them.
        self._forward_hook = module.register_forward_pre_hook(hook, prepend=True)

    def remove_hooks(self) -> None:
        """Remove all hooks, since another wrapper replaces this one."""
        self._trained.remove_hooks()
        if self._forward_hook is not None:
            self._forward_hook.remove()

    def reduce_as(self, dtype: torch.dtype) -> None:
        """Let all gradients but complex ones travel between the groups in this dtype."""
        self._trained.reduce_as({id(it): dtype for it in self._parameters if not it.is_complex()})
        # The buckets are new, so drop the buffers that were allocated for the old ones.
        self._copied_gradients = self._new_copied_gradients()

    def _weak_gradient_hook(self) -> Callable[[torch.Tensor], None]:
        """Return a function that calls `_on_gradient_ready`, without keeping this reducer alive."""
        # A strong reference would make a cycle: reducer, parameter, hook, reducer. Python's garbage
        # collector does not see through a tensor's hooks, so the module would never be freed.
        reducer = weakref.ref(self)

        def on_gradient(tensor: torch.Tensor) -> None:
            alive = reducer()
            if alive is not None:
                alive._on_gradient_ready(tensor)

        return on_gradient

    # ---- before the forward pass

    @untraced
    def before_forward(self) -> None:
        """Begin the step. A joiner must fetch the state now, before anything is computed."""
        if self._engine.has_ended:
            return
        self._check_sharding_once()
        if self.differing:
            # The job's weights did not fit the module. The script may have changed the module since
            # then, for example by pruning. So ask for another load. That load happens as the
            # step begins, and updates `differing`.
            self._engine.load_again(self._name)
        self._engine.forward_begins(self._stand_ins.set_aside)
        self._fill_in_and_report_differences()
        self._find_copies()
        if not self._are_weights_shared:
            self._are_weights_shared = True
            self._share_initial_values()
        # Hook any parameters that the script has unfrozen since the last pass.
        self._trained.buckets()
        self._trained.reclaim_buffers()
        self._forget_failed_backward_pass()
        if self._copied_gradients is not None:
            self._copied_gradients.free_unused_rows()
        if self._module.training:
            self._engine.note_forward(is_training=True)
            self.is_used = True

    def _check_sharding_once(self) -> None:
        """Raise ConfigError if the script has sharded the module after wrapping it."""
        if self._has_checked_sharding:
            return
        self._has_checked_sharding = True
        if count_fsdp2_modules(self._module) != self._fsdp2_module_count:
            raise ConfigError(
                "fully_shard() was called after es.DistributedDataParallel(): shard the "
                "module first"
            )

    def _fill_in_and_report_differences(self) -> None:
        """Fill in late entries that the script has created. Report keys that some groups lack."""
        keys_to_report = self.differing
        if self.late_entries.are_awaited:
            self.late_entries.fill_in()
            # `lacking` lists the keys of the submodules that are still missing. A joiner may take
            # several steps to create them, so they are not reported while the joiner catches up.
            if not self._engine.is_catching_up and not keys_to_report:
                keys_to_report = self.late_entries.lacking
        if keys_to_report:
            self._engine.script_differs(
                f"{', '.join(keys_to_report[:4])}: not in every replica group's module. Build the "
                "module the same way in all groups; if the script changes it later, for example "
                "by pruning, use manager.current_step() to decide when"
            )

    def _forget_failed_backward_pass(self) -> None:
        """Forget a backward pass that has raised an exception before it began to reduce anything.

        Such a pass never ends, and so is still in `_pass`. If a failed pass has begun to reduce a
        bucket, the pass stays open, and its other buckets are reduced later.
        """
        if self._pass is not None and not self._pass.launched:
            self._pass = None
        if self._pass is not None and _is_scripts_own_pass():
            self._note_if_cut_short()

    def _share_initial_values(self) -> None:
        """Broadcast the first member's weights, for a module that was wrapped after the first step.

        A module that exists when its group joins gets its weights with the job's state instead.
        """
        buffers = buffers_of(self._module) if self.buffers.are_shared_at_start else ()
        values = ModuleBuffers([*parameters_of(self._module), *buffers])

        def is_source(quorum: Quorum) -> bool:
            return quorum.member_ids[0] == self._engine.member()

        self._engine.reduce(Broadcast(values.snapshot(), is_source, values.write))
        self._engine.complete_reductions()

    @untraced
    def note_inputs(self, arguments: object) -> None:
        """Show the arguments of a training pass to the check for equal batches."""
        if _is_scripts_own_pass():
            self._engine.pass_watch.note_inputs(arguments)

    @untraced
    def before_wrapper_is_called(self) -> None:
        """Synchronise the module's buffers between the groups, as DDP does before `forward`."""
        if not len(self.buffers.all) or not _is_scripts_own_pass():
            return
        # The step must begin before the buffers are shared, and the module's hook runs only later.
        if torch.is_grad_enabled():
            self.before_forward()
        self.buffers.before_wrapped_pass(self._copies, is_syncing=self._reduces_gradients)

    @untraced
    def _before_module_is_called(self) -> None:
        """Prepare the buffers for a call of the module itself, from the wrapper or the script."""
        if not _is_scripts_own_pass():
            return
        if self.is_wrapper_hidden:
            self.buffers.before_wrapped_pass(self._copies, is_syncing=self._reduces_gradients)
        else:
            self.buffers.before_inner_pass()

    @property
    def _reduces_gradients(self) -> bool:
        """Whether a backward pass reduces its gradients now, rather than only accumulating them.

        Gradients only accumulate within `no_sync()`, and while `sampler.steps()` has more batches
        for this step.
        """
        return self.is_syncing and not self._engine.step_so_far.has_more_batches

    def _find_copies(self) -> None:
        """Find out whether the other ranks of this group hold copies of the module."""
        # A Manager closes its Copies when it ends, and makes new ones if it starts again.
        are_copies_closed = self._copies is not None and not self._copies.is_open
        if self._has_looked_for_copies and not are_copies_closed:
            return
        self._has_looked_for_copies = True
        self._copies = self._engine.begin_training(self._name)
        self._copied_gradients = self._new_copied_gradients()
        is_on_gpu = any(parameter.is_cuda for parameter in self._parameters)
        growth = BUCKET_GROWTH if self._copies is not None and is_on_gpu else 1
        self._trained.resize_buckets(self.bucket_bytes or growth * BUCKET_BYTES)

    def _new_copied_gradients(self) -> CopiedGradients | None:
        if self._copies is None:
            return None
        return CopiedGradients(self._copies.group_peers, self._reduce_between_groups, self._probes)

    # ---- what a joiner fetches

    def state_dict(self) -> dict[str, object]:
        """Return which parameters are trained.

        A joiner fetches this, since its own script may have frozen other layers so far.
        """
        flags = {"which": self._trained.flags(), "began_with": self._trained.began_with}
        return {**flags, "is_shared": self._are_weights_shared}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._are_weights_shared = state["is_shared"]
        # Releases before 0.11 have not stored "began_with".
        self._trained.began_with = state.get("began_with", self._trained.began_with)
        if "began_with" in state and self._engine.is_from_checkpoint:
            self._trained.resume(state["which"], state["began_with"])
        elif changed := self._trained.take_over(state["which"]):
            # Warn that the loaded flags have overruled the script's. "One of them" means this
            # script on one side, and the first group or the checkpoint on the other.
            self._engine.warn_of_overruled(f"{changed} parameters are frozen in only one of them")

    # ---- what the engine calls

    @property
    def is_within_sharded_pass(self) -> bool:
        return self._is_sharded and self._pass is not None

    def has_parameter(self, parameter: torch.Tensor) -> bool:
        return id(parameter) in self._parameter_ids

    def average_gradients(self) -> None:
        """Average the gradients, unless a backward pass has done so in this step.

        This is called before the vote. A member whose script has made no backward pass, or whose
        pass has raised an exception, must still issue the same reductions as the others.
        """
        if self.passes == 0 or self._pass is not None:
            self.average_now()

    def average_now(self) -> None:
        """Average the gradients as they are now, and wait for the result."""
        self._note_if_cut_short()
        self._reduce_rest()
        self._wait_for_averages()

    def _note_if_cut_short(self) -> None:
        """If an exception has interrupted a backward pass, have its early gathers repeated.

        Call this outside of `backward()`, where an open pass can only be one that has raised.
        """
        if self._pass is not None and self._copied_gradients is not None:
            self._copied_gradients.distrust_early_gathers()

    def end_open_pass(self) -> None:
        """Reduce the rest of a backward pass that an exception has cut short, if there is one."""
        if self._pass is not None:
            self.average_now()

    def parameters(self) -> list[torch.nn.Parameter]:
        return self._parameters

    def restore_nonfinite_buffers(self) -> None:
        self.buffers.restore_nonfinite()

    def flush(self) -> None:
        """Start the broadcast of the buffers. This follows `average_gradients`, before the vote."""
        if self.late_entries.are_awaited:
            self.late_entries.end_step()
        self.buffers.before_vote(self._copies)

    def step_decided(self, keeps_buffers: bool) -> None:
        self.buffers.step_decided(keeps_buffers)
        self._pass = None
        self.passes = 0
        self.is_used = False
        self.has_averaged_unlike_ddp = False

    # ---- within backward()

    def _on_gradient_ready(self, parameter: torch.Tensor) -> None:
        """Note that autograd has added to this `.grad`, and reduce the buckets that are complete.

        If reentrant activation checkpoints share a layer, its hook runs several times in one pass.
        """
        if self._engine.has_ended:
            return
        copied = self._copied_gradients
        if self.views.viewable_ids is None:
            viewable_ids = self.views.note_first_gradient(parameter)
            if copied is not None:
                copied.allow_views(viewable_ids)
        if not self._reduces_gradients:
            if self._probes.is_trial:
                # A suspect batch is being retried, so check each accumulating pass for NaN.
                self._pass_ends.watch(lambda: self._probes.note_accumulated(self._parameters))
            return
        # Have `_on_backward_end` called when this pass ends. `watch` ignores a pass that it knows
        # already, so the `if` only saves a call for each gradient.
        if backward_pass_id() not in self._pass_ends.watched_ids:
            self._pass_ends.watch(self._on_backward_end)
        if self._is_sharded:
            redistribute_gradient(parameter)
        if self._pass is None:
            self._pass = BackwardPass(self._trained.buckets())
            if copied is not None:
                copied.pass_begins()
        backward = self._pass
        if id(parameter) in backward.arrived:
            # Autograd has added to this gradient a second time, so overlapping is unsafe. If any
            # bucket's reduction is launched already, it may have used the incomplete gradient.
            # `report_error` then makes this group vote no.
            self._may_overlap = False
            if backward.launched:
                why = (
                    "a gradient arrived in parts, and the first part had already been reduced; "
                    "from now on the reduction waits for the end of the backward pass"
                )
                self._engine.report_error(RuntimeError(why))
        backward.arrived.add(id(parameter))
        if parameter.is_cuda:
            backward.streams.add(current_stream(parameter.device))
        if copied is not None:
            copied.note_gradient(id(parameter))
        while self._overlaps and backward.has_complete_bucket:
            self._reduce_next(backward)

    def _on_backward_end(self) -> None:
        """Reduce the remaining buckets, so that `backward()` returns with the averages."""
        # With `sampler.steps()`, a step reduces only one backward pass: that of its final batch.
        # A second pass for that batch is an error.
        uses_sampler_steps = self._engine.step_so_far.batches_handed_out > 0
        if uses_sampler_steps and self.passes > 0:
            raise ConfigError(
                "the gradients of this step are already averaged: with steps(), call backward() "
                "once for each batch, before you take the next one. If a batch has several "
                "losses, add them up first"
            )
        self._reduce_rest()
        self.has_averaged_unlike_ddp = not (self.was_wrapper_called or self.is_wrapper_hidden)
        self.was_wrapper_called = False
        self._trained.follow_scripts_hooks()
        self._overlaps = self._may_overlap and self._engine.modules.is_only_one
        self._wait_for_averages()

    def _wait_for_averages(self) -> None:
        """Wait until every gradient is the average.

        If the ranks of this group hold copies, each rank averages one slice of a bucket with the
        other groups, and then the ranks gather the slices.
        """
        if self._copied_gradients is not None:
            self._copied_gradients.flush_last_bucket()
        # If the forward pass needed no broadcast of the buffers, they travel with the gradients, so
        # that the host waits for the GPU only once in the step.
        if self.buffers.is_spared:
            self.buffers.send_with_gradients(self._copies)
        self._engine.complete_reductions()
        self._probes.pass_ended()
        if self._copied_gradients is not None:
            self._copied_gradients.gather()
        self.views.average_ended()
        self._engine.step_gradients.note_averaged(self._parameters)

    def _reduce_rest(self) -> None:
        """Issue the buckets that are not launched yet, which ends the pass."""
        # `before_forward` has not run if the script has called only a part of the module.
        self._find_copies()
        backward = self._pass or BackwardPass(self._trained.buckets())
        self._pass = None
        while backward.launched < len(backward.buckets):
            self._reduce_next(backward)
        self.passes += 1
        if self.passes == WARN_AFTER_PASSES:
            self._engine.warn_once(PASSES_WITHOUT_STEP, self.passes, in_each_group=True)

    def _reduce_next(self, backward: BackwardPass) -> None:
        for stream in backward.streams:
            if (current := current_stream(stream.device)) is not stream:
                current.wait_stream(stream)
        if backward.launched == 0:
            # Other groups may make fewer backward passes in this step, and must learn of this one.
            self._engine.pass_begins(self)
        bucket = backward.buckets[backward.launched]
        if self._copied_gradients is not None:
            # The first bucket is small, and the last is never gathered early.
            self._copied_gradients.add(bucket, gathers_early=len(backward.buckets) > 2)
        else:
            views = None if self._has_other_owner else self.views
            self._reduce_between_groups(GradientReduction(bucket, self._probes, views))
        backward.launched += 1

    def _reduce_between_groups(self, reduction: GradientReduction) -> None:
        self._engine.pass_watch.note_gradients(reduction.bucket.parameters)
        self._engine.reduce_of_backward(reduction)
        # Only the first bucket of a pass has a label, `what`.
        if reduction.bucket.what is not None and reduction.bucket.dtype is torch.bfloat16:
            warn_of_bfloat16(self._engine, self._engine.num_participants())


def warn_of_bfloat16(engine: EngineApi, groups: int) -> None:
    if groups > BFLOAT16_TERMS_MAX:
        engine.warn_once(_SUMS_IN_BFLOAT16, groups)


def _is_scripts_own_pass() -> bool:
    """Return False within a recomputation by activation checkpointing, or within torch.func."""
    # A recomputation runs within a backward pass. Outside of one, the id is negative.
    return backward_pass_id() < 0 and not is_within_transform()


class BeforeForward:
    """The module's forward pre-hook. It calls `begin` before each pass with gradients enabled.

    The hook also reports passes in eval mode to the engine.

    A script may copy the module, for example to keep an average of the weights, and torch copies
    the hook too. A copy must not begin steps, so there the hook only reports passes in eval mode.
    In an unpickled module the hook does nothing.

    A pickled module names this class by its file, so the class must stay importable from here.
    """

    def __init__(
        self,
        engine: Callable[[], EngineApi | None] = lambda: None,
        begin: Callable[[], None] | None = None,
        module: torch.nn.Module | None = None,
    ) -> None:
        self._engine = engine
        self._begin = begin
        self._module = module
        # This is called after `begin`, and also before passes without gradients.
        self.prepare_buffers: Callable[[], None] | None = None

    def __call__(self, module: torch.nn.Module, _: object) -> None:
        if not module.training:
            engine = self._engine()
            if engine is not None:
                engine.note_forward(is_training=False)
        if module is not self._module:
            # `module` is a copy, deep or shallow, of the module that this hook was made for.
            return
        # `begin` runs in eval mode too: some scripts train in that mode, to switch off dropout.
        if self._begin is not None and torch.is_grad_enabled():
            self._begin()
        if self.prepare_buffers is not None:
            self.prepare_buffers()

    def __deepcopy__(self, _: object) -> BeforeForward:
        return BeforeForward(self._engine)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return BeforeForward, ()
