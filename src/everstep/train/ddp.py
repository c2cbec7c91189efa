"""Data parallelism over the replica groups of a Manager."""

import contextlib
import logging
import operator
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from everstep.collectives.torch_private import (
    backward_pass_id,
    enclosing_backward_node,
    flat_parameters,
    load_module_state,
    queue_backward_callback,
)
from everstep.engine.buckets import Bucket, GradientReduction, local_part, make_buckets
from everstep.engine.copied_gradients import CopiedGradients
from everstep.engine.copies import Copies
from everstep.engine.engine import Engine
from everstep.engine.inner_parallelism import (
    FlatState,
    changes_gradients_at_the_end,
    fsdp2_parts,
    is_tensor_parallel,
    parameters_in_order,
    spread_gradient_as_parameter,
)
from everstep.engine.module_buffers import InitialValues, ModuleBuffers
from everstep.errors import ConfigError
from everstep.recovery.layout import is_sharded
from everstep.train.manager import Manager, engine_of

PASSES_MANY = 100  # backward passes in a step that are worth a warning
# What torch's own class is told about collecting gradients and sharing buffers. Here that works by itself.
NOT_NEEDED = frozenset(
    {
        *(
            "device_ids",
            "output_device",
            "dim",
            "broadcast_buffers",
            "bucket_cap_mb",
            "find_unused_parameters",
        ),
        *("check_reduction", "gradient_as_bucket_view", "static_graph"),
    }
)

SAME_STEPS = 5  # with equal gradients in all groups, which no chance explains

_requires_grad = operator.attrgetter("requires_grad")

log = logging.getLogger("everstep")


class DistributedDataParallel(torch.nn.Module):
    """Wraps a module; when `backward()` returns, the gradients are the average over the participants, and final.

    Buckets are reduced while the backward pass still runs. Parameters that no member used keep `.grad = None`; buffers
    (BatchNorm's statistics) become the first member's when the step commits. The module's state is registered with the
    manager as `name`, so that joiners recover it. The script may call the inner module too. All on one thread.

    In a replica group of several ranks, `ranks="copies"` says that each holds the whole module: all
    begin with the weights of rank 0, and are averaged as one model. `ranks="parts"` says that they
    hold stages or shards: rank r is averaged with rank r of the other groups alone. docs/groups.md
    says what is assumed without the argument.

    Sparse gradients are reduced as dense ones. A copy, or what comes out of a pickle, is an `Unmanaged` module. Options
    of torch's class such as `find_unused_parameters` are accepted, and not needed. Raises ConfigError for those that
    would change the training, and for a module with nothing to train.
    """

    def __init__(
        self,
        manager: Manager,
        module: torch.nn.Module,
        *,
        name: str = "model",
        ranks: str | None = None,
        **not_needed: object,
    ) -> None:
        super().__init__()
        engine = engine_of(manager, "DistributedDataParallel")
        unknown = sorted(not_needed.keys() - NOT_NEEDED)
        if unknown:
            raise ConfigError(
                f"es.DistributedDataParallel has nothing like {', '.join(unknown)}: leave it out"
            )
        parameters = list(module.parameters())
        if not any(parameter.requires_grad for parameter in parameters):
            raise ConfigError(
                "the module has no parameter that requires a gradient; there is nothing to train"
            )
        if manager.backend == "gloo" and any(parameter.is_cuda for parameter in parameters):
            raise ConfigError(
                "the model is on a GPU, and gloo reduces on the CPU: use Manager(backend='nccl')"
            )
        on_meta = [name for name, parameter in module.named_parameters() if parameter.is_meta]
        if on_meta:
            raise ConfigError(
                f"{on_meta[0]} is on the meta device and has no values yet: call to_empty(device=...) and initialise "
                "the module before you wrap it"
            )
        if any(isinstance(part, torch.nn.SyncBatchNorm) for part in module.modules()):
            log.warning(
                "SyncBatchNorm takes its statistics over the ranks of each replica group, not over all groups"
            )
        engine.holdings.add(name, module, ranks)
        self.module = module
        self._reducer = Reducer(engine, module, name)
        self._save_state: Callable[[], dict[str, Any]] = module.state_dict
        self._load_state: Callable[[dict[str, Any]], None] = partial(load_module_state, module)
        if flat_parameters(module):
            flat = FlatState(module)
            self._save_state, self._load_state = flat.state_dict, flat.load_state_dict
        manager.register_state_dict_fn(name, self._load, self._save_state)
        manager.register(f"{name}.buffers", self._reducer.buffers)
        manager.register(f"{name}.trained", self._reducer)
        engine.modules.add(name, self._reducer)
        engine.modules.share_batches |= is_tensor_parallel(module)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within it, backward passes only accumulate; the next one outside reduces the sum."""
        before, self._reducer.is_syncing = self._reducer.is_syncing, False
        try:
            yield
        finally:
            self._reducer.is_syncing = before

    def join(self, **_: object) -> None:
        """Raises ConfigError, as does `register_comm_hook`."""
        raise ConfigError(
            "leave join() out, and draw the batches by an es.DistributedSampler: then an epoch ends in all groups "
            "after the same step"
        )

    def register_comm_hook(self, *_: object, **__: object) -> None:
        raise ConfigError("leave register_comm_hook() out: Everstep sends gradients as they are")

    def _load(self, state: dict[str, Any]) -> None:
        self._reducer.differing = sorted(state.keys() ^ self._save_state().keys())
        # else the script is about to change the module, as by pruning
        if not self._reducer.differing:
            self._load_state(state)
            self._reducer.is_used = False  # what an aborted step would return to is out of date

    def __reduce_ex__(self, protocol: Any) -> Any:
        return Unmanaged, (self.module,)


class Unmanaged(torch.nn.Module):
    """A copy of a DistributedDataParallel, such as an average of the weights, with the same names in its state."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.module = module
        self.training = module.training

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)


class Reducer:
    """Follows the module's forward and backward passes by hooks, and reduces its gradients for the manager."""

    def __init__(self, engine: Engine, module: torch.nn.Module, name: str) -> None:
        self.is_syncing = True
        # names in the state of this module, or in that to be taken over, not in both
        self.differing: list[str] = []
        self._name = name
        self._engine = engine
        self._module = module
        self._parameters = parameters_in_order(module)
        self._parameter_ids = frozenset(map(id, self._parameters))
        self._is_sharded = any(map(is_sharded, self._parameters))
        # by which parameters are trained
        self._buckets_for: dict[tuple[bool, ...], list[Bucket]] = {}
        self._hooked: set[int] = set()
        self._hooks: list[RemovableHandle] = []
        before = _followers.get(module, lambda: None)()
        # a function that is called again, say
        if before is not None and not before._engine.is_running:
            before.let_go()
        _followers[module] = weakref.ref(self)
        self.buffers = ModuleBuffers(module)
        # the initial state: every member has the first one's
        self._is_shared = not engine.has_begun
        self._has_begun = False
        # Whether the ranks of this group hold copies is asked once, before the first pass.
        self._knows_holding = False
        self._copies: Copies | None = None
        self._copied_gradients: CopiedGradients | None = None
        self.is_used = False  # in this step, by a forward pass
        self._passes = 0  # reduced in this step
        self._pass: _BackwardPass | None = None  # under way
        self._ends_noted: set[int] = set()  # ids of the backward passes whose end will call
        # Reduce buckets while the backward pass still runs? Not where torch's DDP or FSDP1 within the module change the
        # gradients at its end. Not in the first pass, which shows whether each gradient comes once. Not beside another
        # module's: which of their buckets is complete first may differ from member to member.
        self._may_overlap = not changes_gradients_at_the_end(module)
        self._overlaps = False
        self._fsdp2_parts = fsdp2_parts(module)
        self._batches = _SameBatches(engine.advice.same_batches)
        self._buckets()
        # with FSDP1 the module's own may get no gradient from autograd
        for flat in flat_parameters(module):
            self._hook(flat)
        # Before FSDP2's own hook, which gathers the weights: a joiner has no good ones yet.
        begin = BeforeForward(weakref.ref(engine), self.before_forward, module)
        self._hooks.append(module.register_forward_pre_hook(begin, prepend=True))

    def let_go(self) -> None:
        """The module has another wrapper from now on."""
        for hook in self._hooks:
            hook.remove()

    def _buckets(self) -> list[Bucket]:
        """Scripts freeze and unfreeze parameters, GANs in each step: the same ones on every member."""
        is_trained = tuple(map(_requires_grad, self._parameters))
        if is_trained not in self._buckets_for:
            trained = [parameter for parameter in self._parameters if parameter.requires_grad]
            for parameter in trained:
                self._hook(parameter)
            self._buckets_for[is_trained] = make_buckets(trained, is_trained)
        return self._buckets_for[is_trained]

    def _hook(self, parameter: torch.Tensor) -> None:
        if id(parameter) not in self._hooked:
            self._hooked.add(id(parameter))
            # Python does not find cycles that lead through a tensor's hooks: the module would never be freed.
            reducer = weakref.ref(self)

            def accumulated(tensor: torch.Tensor) -> None:
                alive = reducer()
                if alive is not None:
                    alive._accumulated(tensor)

            self._hooks.append(parameter.register_post_accumulate_grad_hook(accumulated))  # type: ignore[no-untyped-call]

    def before_forward(self) -> None:
        """A joiner takes over the state now, not between the forward and the backward pass."""
        if not self._has_begun:
            self._has_begun = True
            if fsdp2_parts(self._module) != self._fsdp2_parts:
                raise ConfigError(
                    "fully_shard() was called after es.DistributedDataParallel(): shard the module first"
                )
        if self.differing:
            self._engine.live_state.load_again(self._name)
        self._engine.start_step()
        if self.differing:
            raise ConfigError(
                f"{', '.join(self.differing[:4])}: not in every replica group's module. Build it alike everywhere; "
                "if the script changes it later, as by pruning, let manager.current_step() say when"
            )
        self._find_holding()
        if not self._is_shared:
            self._is_shared = True
            self._engine.reduce(InitialValues(self._module))
            self._engine.complete_reductions()
        self._buckets()
        if self._pass is not None and not self._pass.launched:
            self._pass = None  # it raised
        if self._module.training:
            self._engine.note_forward()
            if not self.is_used:
                self.is_used = True
                self.buffers.remember()

    def _find_holding(self) -> None:
        if self._knows_holding and (self._copies is None or self._copies.is_open):
            return
        self._knows_holding = True
        self._copies = self._engine.holdings.begin_training(self._name)
        if self._copies is not None:
            self._copied_gradients = CopiedGradients(self._copies.siblings, self._between_groups)

    # ---- what a joiner takes over: its script may be past the line that freezes or unfreezes a layer, or not there yet

    def state_dict(self) -> dict[str, object]:
        which = "".join("1" if parameter.requires_grad else "0" for parameter in self._parameters)
        return {"which": which, "is_shared": self._is_shared}

    def load_state_dict(self, theirs: dict[str, Any]) -> None:
        own, which = self.state_dict()["which"], theirs["which"]
        self._is_shared = theirs["is_shared"]
        if own == which:
            return
        for parameter, is_trained in zip(self._parameters, which, strict=True):
            parameter.requires_grad_(is_trained == "1")
        self._engine.advice.overruled(
            f"{sum(map(str.__ne__, str(own), which))} parameters are frozen in only one of them"
        )

    # ---- what the engine calls

    def averages(self, parameter: torch.Tensor) -> bool:
        return id(parameter) in self._parameter_ids

    def average(self) -> None:
        """A member whose step had no backward pass still issues what the others issue, and waits for it as they do."""
        if self._passes == 0 or self._pass is not None:
            self._reduce_rest()
            self._complete()

    def flush(self) -> None:
        """Before a vote, after `average`."""
        if len(self.buffers):
            if self._copies is not None:
                self._copies.share(self.buffers.unchanged())
            self._engine.reduce(self.buffers)

    def step_decided(self, is_committed: bool) -> None:
        if is_committed or self.is_used:
            self.buffers.step_decided(is_committed)
        self._pass = None
        self._passes = 0
        self.is_used = False

    # ---- within backward()

    def _accumulated(self, parameter: torch.Tensor) -> None:
        """Autograd has added to this `.grad`; several times a pass where reentrant checkpoints share a layer."""
        if not self.is_syncing or self._engine.step_so_far.accumulates:
            return
        if backward_pass_id() not in self._ends_noted:
            self._note_end()
        if self._is_sharded:
            spread_gradient_as_parameter(parameter)
        if self._pass is None:
            self._pass = _BackwardPass(self._buckets())
        here = self._pass
        if id(parameter) in here.arrived:
            self._may_overlap = False
            if here.launched:
                why = "a gradient came in parts, and the first was reduced already; from now on it waits for all"
                self._engine.report_error(RuntimeError(why))
        here.arrived.add(id(parameter))
        if parameter.is_cuda:
            here.streams.add(torch.cuda.current_stream(parameter.device))
        while (
            self._overlaps
            and here.launched < len(here.buckets)
            and here.buckets[here.launched].ids <= here.arrived
        ):
            self._reduce_next(here)

    def _note_end(self) -> None:
        this = backward_pass_id()
        if this not in self._ends_noted:
            self._ends_noted.add(this)
            queue_backward_callback(self._pass_ended)

    def _pass_ended(self) -> None:
        around = enclosing_backward_node()
        if around is None:
            # Others do their part at this point, too (torch's DDP and FSDP): let them do it first.
            queue_backward_callback(self._outermost_pass_ended)
            return

        def after(*_: object) -> None:
            handle.remove()
            self._note_end()

        handle = around.register_hook(after)

    def _outermost_pass_ended(self) -> None:
        self._ends_noted.clear()
        if self._passes and self._engine.step_so_far.accumulated:
            raise ConfigError(
                "the gradients of this step are averaged already: with steps() call backward() once for each batch, "
                "before you take the next one; add up a batch's losses first"
            )
        self._reduce_rest()
        self._overlaps = self._may_overlap and self._engine.modules.is_only_one
        self._complete()

    def _complete(self) -> None:
        """Wait until every gradient is the average."""
        if self._copied_gradients is not None:
            self._copied_gradients.send_last()
        self._engine.complete_reductions()
        if not self._batches.is_known:
            self._batches.compare()
        if self._copied_gradients is not None:
            self._copied_gradients.gather()

    def _reduce_rest(self) -> None:
        self._find_holding()  # the script may have called a part of the module only
        here, self._pass = self._pass or _BackwardPass(self._buckets()), None
        while here.launched < len(here.buckets):
            self._reduce_next(here)
        self._passes += 1
        if self._passes == PASSES_MANY:
            self._engine.advice.undecided(self._passes)

    def _reduce_next(self, here: "_BackwardPass") -> None:
        for stream in here.streams:
            torch.cuda.current_stream(stream.device).wait_stream(stream)
        bucket = here.buckets[here.launched]
        if self._copied_gradients is not None:
            self._copied_gradients.add(bucket)
        else:
            self._between_groups(bucket)
        here.launched += 1

    def _between_groups(self, bucket: Bucket) -> None:
        if not self._batches.is_known and self._engine.num_participants() > 1:
            self._batches.remember(bucket.parameters)
        self._engine.reduce(GradientReduction(bucket))


class _SameBatches:
    """Do all groups draw the same batches, such as by a shuffle with the same seed? Then their gradients are equal.

    Some numbers of each gradient in the first steps show it: the average is what this group had computed by itself. One
    parameter would not do: in a GAN's critic the last bias has the same gradient whatever the batch.
    """

    def __init__(self, warn: Callable[[], None]) -> None:
        self._warn = warn
        self._steps = 0
        self._seen: dict[torch.Tensor, torch.Tensor] = {}
        self.is_known = False

    def remember(self, parameters: Iterable[torch.Tensor]) -> None:
        self._seen |= {parameter: _some_of_gradient(parameter) for parameter in parameters}

    def compare(self) -> None:
        seen, self._seen = self._seen, {}
        if not any(own.any() for own in seen.values()):  # says nothing
            return
        if all(_is_same(own, _some_of_gradient(parameter)) for parameter, own in seen.items()):
            self._steps += 1
            self.is_known = self._steps == SAME_STEPS
            if self.is_known:
                self._warn()
        else:
            self.is_known = True


def _is_same(own: torch.Tensor, average: torch.Tensor) -> bool:
    return own.shape == average.shape and torch.allclose(
        own, average, rtol=8 * torch.finfo(own.dtype).eps, atol=0.0
    )


def _some_of_gradient(parameter: torch.Tensor) -> torch.Tensor:
    # a hook of the script's may have taken it away
    if parameter.grad is None or parameter.grad.is_sparse:
        return torch.empty(0, device="cpu")
    return local_part(parameter.grad.detach()).flatten()[:64].clone()


class _BackwardPass:
    """Whose gradients have come, and how many of the buckets are being reduced."""

    def __init__(self, buckets: list[Bucket]) -> None:
        self.buckets = buckets
        self.arrived: set[int] = set()  # ids of parameters
        self.launched = 0
        # on which gradients were made: FSDP2 has some of its own
        self.streams: set[torch.cuda.Stream] = set()


_followers: "weakref.WeakKeyDictionary[torch.nn.Module, weakref.ref[Reducer]]" = (
    weakref.WeakKeyDictionary()
)


class BeforeForward:
    """The module's hook: calls `begin` before a pass that may be trained on, and tells the manager of evaluations.

    Copies of the module, such as an average of the weights, show only that they are evaluated.
    """

    def __init__(
        self,
        engine: Callable[[], Engine | None] = lambda: None,
        begin: Callable[[], None] | None = None,
        module: torch.nn.Module | None = None,
    ) -> None:
        self._engine = engine
        self._begin = begin
        self._module = module

    def __call__(self, module: torch.nn.Module, _: object) -> None:
        if not module.training:
            engine = self._engine()
            if engine is not None:
                engine.note_evaluation()
        if self._begin is not None and module is self._module and torch.is_grad_enabled():
            self._begin()  # in eval mode, too: some train so, to leave out dropout

    def __deepcopy__(self, _: object) -> "BeforeForward":
        return BeforeForward(self._engine)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return BeforeForward, ()
