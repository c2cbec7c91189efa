"""The wrapper that makes a module data parallel over the replica groups.

It checks the module and registers its state. gradients/reducer.py averages the gradients.
"""

import contextlib
import copy
import logging
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.engine.api import EngineApi, Trait
from everstep.replica_groups.engine.ranks.inner_parallelism import (
    FlatState,
    is_tensor_parallel,
)
from everstep.replica_groups.engine.state.registry import Part
from everstep.replica_groups.gradients.ddp_face import TorchsWrapper, attributes_for
from everstep.replica_groups.gradients.ddp_options import (
    check_reduce_dtype,
    dtype_of_hook,
    parse_options,
)
from everstep.replica_groups.gradients.reducer import (
    BeforeForward as BeforeForward,
)  # older pickles name it here
from everstep.replica_groups.gradients.reducer import Reducer
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.members_group import (
    does_default_group_span_job,
    refuse_shards_across_groups,
)
from everstep.state.module_state import ModuleState
from everstep.torch_private.dcp_defaults import let_dcp_match_wrapper_prefix
from everstep.torch_private.modules import flat_parameters
from everstep.torch_private.tensors import moved_to
from everstep.torch_private.wrapper_prefix import accept_both_key_forms, add_prefix

_IGNORE_LIST_HAS_NO_EFFECT = (
    "%s: torch's DDP is told to ignore this parameter, but it is averaged over the replica groups "
    "like the others. Each group must hold the whole model, since a rejoining group copies it "
    "from another"
)

log = logging.getLogger("everstep")


class DistributedDataParallel(TorchsWrapper):
    """Wraps a module, so that `backward()` averages its gradients over the replica groups.

    Gradients are reduced in buckets while the backward pass runs, and are final when it returns.
    Sparse gradients are reduced as dense ones. A parameter that no group has used keeps
    `.grad = None`. Before a forward pass, all groups get the first group's buffers, such as
    BatchNorm's statistics. The module's state is registered with the manager as `name`, for live
    recovery and checkpoints. The script may call the inner module, too, on the same thread.
    Additional modules with the default name become "model_2" and so on, if they are wrapped before
    training starts.

    `ranks` matters in a replica group of several ranks. "copies" means that each rank holds the
    whole module: all begin with the weights of rank 0, and gradients are averaged over all ranks.
    "parts" means that they hold stages or shards: rank r averages only with rank r of the other
    groups. `everstep help copies` describes the default.

    With `reduce_dtype=torch.bfloat16` or `torch.float16`, the gradients are sent between the groups
    in 16 bits. The default is the `reduce_dtype` of FSDP2's policy, or else their own dtype.

    `options` are the arguments of torch's DistributedDataParallel. `broadcast_buffers`,
    `forward_sync_buffers`, `init_sync`, `bucket_cap_mb`, `device_ids` and `gradient_as_bucket_view`
    work as they do there. Options that only tune torch's class, such as `find_unused_parameters`,
    are ignored. Any other option raises ConfigError, and so does a module without trainable
    parameters.

    This is a subclass of torch's class, so `isinstance` checks pass, and torch's `get_state_dict()`
    leaves `module.` out of the keys. Both the wrapper and `module` load a state with or without
    that prefix.

    Copying or pickling the wrapper returns a module that does not take part in the job.
    """

    def __init__(
        self,
        manager: Manager,
        module: torch.nn.Module,
        *,
        name: str = "model",
        ranks: str | None = None,
        reduce_dtype: torch.dtype | None = None,
        **options: object,
    ) -> None:
        engine = engine_of(manager, "DistributedDataParallel")
        parsed_options = parse_options(options, module)
        super().__init__(module, options)
        self._options = parsed_options
        self._manager = manager
        check_reduce_dtype(reduce_dtype)
        self._engine = engine
        _check_module(module, manager.backend)
        refuse_shards_across_groups(module.parameters())
        _warn_of_ignored_parameters(engine, module)
        if name == "model":
            name = engine.default_name(name, module)
        engine.add_module(name, module, ranks, shares_buffers=self._options.shares_initial_buffers)
        accept_both_key_forms(self)
        let_dcp_match_wrapper_prefix()
        if options.get("process_group") is not None:
            self.process_group = options["process_group"]
        self._reducer = Reducer(
            engine, module, name, init_sync=self._options.shares_initial_parameters
        )
        self._reducer.views.are_asked_for = self._options.may_replace_gradients
        self._reducer.bucket_bytes = self._options.bucket_bytes
        if reduce_dtype is not None:
            self._reducer.reduce_as(reduce_dtype)
        # Buffers may be broadcast before each forward pass, and once before the first step.
        self._reducer.buffers.are_shared = self._options.shares_buffers
        self._reducer.buffers.are_shared_at_start = self._options.shares_initial_buffers
        self._has_buffers = bool(len(self._reducer.buffers.all))
        # FSDP1 has flattened this module. Each rank then saves and loads only its own shards.
        is_flat = bool(flat_parameters(module))
        state = FlatState(module) if is_flat else ModuleState(module)
        self._save_state: Callable[[], dict[str, Any]] = state.state_dict
        self._load_state: Callable[[dict[str, Any]], None] = state.load_state_dict
        # The shards of a flat module are compared as the parameters of its optimizer.
        engine.register(Part(name, self._save_state, self._load, module, is_compared=not is_flat))
        # Joiners get two more things. "NAME.buffers" has each buffer's dtype and shape, against
        # which a joiner checks its own. "NAME.trained" says which parameters require a gradient.
        for suffix, part in (("buffers", self._reducer.buffers.all), ("trained", self._reducer)):
            engine.register(Part(f"{name}.{suffix}", part.state_dict, part.load_state_dict))
        engine.modules.add(name, self._reducer)
        # With tensor parallelism, all ranks of the group must get the same samples.
        if is_tensor_parallel(module):
            engine.declare(Trait.SHARES_BATCHES)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        # The reducer also averages passes that bypass this wrapper, which torch's DDP does not.
        # This flag tells the two apart, for a warning.
        self._reducer.was_wrapper_called = torch.is_grad_enabled()
        if self._has_buffers:
            # This synchronizes the buffers between the groups.
            self._reducer.before_wrapper_is_called()
        if torch.is_grad_enabled() and self.module.training:
            # The inputs go to the check for equal batches (engine/reductions/same_batches.py).
            self._reducer.note_inputs((args, kwargs))
        if self._options.input_device is not None:
            args, kwargs = moved_to(self._options.input_device, args, kwargs)
        return self.module(*args, **kwargs)

    @cached_property
    def process_group(self) -> Any:  # type: ignore[override]
        """The same as `manager.process_group`."""
        return self._manager.process_group

    @property
    def require_backward_grad_sync(self) -> bool:
        """False within `no_sync()`. Scripts may set it, as they do on torch's class."""
        return self._reducer.is_syncing

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, is_syncing: bool) -> None:
        self._reducer.is_syncing = bool(is_syncing)

    @property
    def broadcast_buffers(self) -> bool:
        """Whether buffers are broadcast before each forward pass. All groups must agree."""
        return self._reducer.buffers.are_shared

    @broadcast_buffers.setter
    def broadcast_buffers(self, are_shared: bool) -> None:
        self._reducer.buffers.are_shared = bool(are_shared)

    forward_sync_buffers = broadcast_buffers

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally. The first backward pass after the block reduces the sum."""
        was_syncing = self._reducer.is_syncing
        self._reducer.is_syncing = False
        try:
            yield
        finally:
            self._reducer.is_syncing = was_syncing

    def register_comm_hook(self, state: object, hook: Callable[..., Any]) -> None:
        """Set `reduce_dtype` from torch's `bf16_compress_hook` or `fp16_compress_hook`.

        torch's `allreduce_hook` is accepted and has no effect. Any other hook raises ConfigError.
        """
        dtype = dtype_of_hook(state, hook)
        if dtype is not None:
            self._reducer.reduce_as(dtype)

    def _load(self, state: dict[str, Any]) -> None:
        """Load the job's state, which comes from another group or a checkpoint, into the module.

        A script may change its module during training. If this group has not reached such a change
        yet, the module's keys may differ from those of `state`. Nothing is loaded if the module has
        a key that `state` lacks. Keys that only `state` has are loaded later.
        """
        local_state = self._save_state()
        keys_only_in_module = local_state.keys() - state
        if keys_only_in_module:
            # This is not an error yet: the script may be about to change the module, as by pruning.
            # Setting `differing` makes the next forward pass call `_load` again, and report the
            # keys that still differ then.
            self._reducer.differing = sorted(state.keys() ^ local_state.keys())
            return
        self._reducer.differing = []
        # `copy.copy` keeps the `_metadata` attribute that torch sets on a state_dict.
        state = copy.copy(state)
        # Set aside the entries that the module lacks. They are loaded once the script creates them.
        late_keys = state.keys() - local_state
        self._reducer.late_entries.expect({key: state.pop(key) for key in late_keys})
        # Some entries keep this group's own values, so those replace the job's before the load.
        state.update(self._own_initial_values())
        state.update(self._resized_buffers(local_state, state))
        self._load_state(state)
        self._reducer.buffers.state_replaced()
        # No forward pass has trained with the loaded weights yet.
        self._reducer.is_used = False

    def _resized_buffers(
        self, local_state: dict[str, Any], job_state: dict[str, Any]
    ) -> dict[str, Any]:
        """Return this group's buffers whose shape differs from the job's, such as a cached mask.

        torch refuses to load a tensor of another shape. While the group catches up, it keeps its
        own buffer instead. At any other time the result is empty.
        """
        if not self._engine.is_catching_up:
            return {}
        buffers = dict(self.module.named_buffers()).keys() & local_state.keys()
        return {
            name: local_state[name]
            for name in buffers
            if local_state[name].shape != job_state[name].shape
        }

    def _own_initial_values(self) -> dict[str, Any]:
        """Return the entries that keep this group's own values when the job's state is loaded.

        These are the entries that options such as `init_sync=False` exclude from the initial sync.
        There are none after the job's first step, or if the state is from a checkpoint.
        """
        engine = self._engine
        if engine.counts.batches_committed > 0 or engine.is_from_checkpoint:
            return {}
        local_state = self._save_state()
        if not self._options.shares_initial_parameters:
            return local_state
        unsynced_buffers = dict(self.module.named_buffers()).keys() & local_state.keys()
        if self._options.shares_initial_buffers:
            # The sync covers all buffers except empty ones, and those that DDP is told to ignore.
            unsynced_buffers -= {place.name for place in self._reducer.buffers.all.places}
        return {name: local_state[name] for name in unsynced_buffers}

    def __reduce_ex__(self, protocol: Any) -> Any:
        # `copy` and `pickle` call this method, so both produce an Unmanaged module.
        names = [*attributes_for(self.module, {}), "broadcast_buffers", "forward_sync_buffers"]
        return Unmanaged, (self.module,), {name: getattr(self, name) for name in names}


def reducer_of(wrapper: DistributedDataParallel) -> Reducer:
    """Return the wrapper's Reducer, which tracks the module's passes, for trainer integrations."""
    return wrapper._reducer


class Unmanaged(TorchsWrapper):
    """A copy of a DistributedDataParallel, such as an average of the weights.

    It takes no part in the job. Its state has the same names as the original's.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__(module, {})
        self.training = module.training
        self.register_load_state_dict_pre_hook(add_prefix)  # type: ignore[no-untyped-call]

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)


def _warn_of_ignored_parameters(engine: EngineApi, module: torch.nn.Module) -> None:
    """Warn that the parameters in `_ddp_params_and_buffers_to_ignore` are averaged anyway.

    A group of several ranks gets no warning, since such parameters are then each rank's own shards.
    """
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    for name, parameter in module.named_parameters():
        if name in ignored and parameter.requires_grad:
            if engine.settings().announced_groups > 1 and engine.settings().group.size == 1:
                log.warning(_IGNORE_LIST_HAS_NO_EFFECT, name)
            return


def _check_module(module: torch.nn.Module, backend: str) -> None:
    """Raise ConfigError for a module that cannot be trained as it is."""
    parameters = list(module.parameters())
    if not any(parameter.requires_grad for parameter in parameters):
        raise ConfigError(
            "the module has no parameter that requires a gradient; there is nothing to train"
        )
    if backend == "gloo" and any(parameter.is_cuda for parameter in parameters):
        raise ConfigError(
            "the model is on a GPU, and gloo reduces on the CPU: use Manager(backend='nccl')"
        )
    on_meta = [name for name, parameter in module.named_parameters() if parameter.is_meta]
    if on_meta:
        raise ConfigError(
            f"{on_meta[0]} is on the meta device and has no values yet: call to_empty(device=...) "
            "and initialise the module before you wrap it"
        )
    spans_job = does_default_group_span_job()
    if not spans_job and any(isinstance(it, torch.nn.SyncBatchNorm) for it in module.modules()):
        log.warning(
            "SyncBatchNorm computes its statistics over the ranks of each replica group, not over "
            "all groups"
        )
