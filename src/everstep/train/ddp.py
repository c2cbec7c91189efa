"""The wrapper that makes a module data parallel over the replica groups.

It checks the module and registers its state. engine/reducer.py averages the gradients.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from everstep.collectives.torch_private import (
    flat_parameters,
    load_module_state,
)
from everstep.engine.inner_parallelism import (
    FlatState,
    is_tensor_parallel,
)
from everstep.engine.reducer import BeforeForward as BeforeForward  # older pickles name it here
from everstep.engine.reducer import Reducer
from everstep.errors import ConfigError
from everstep.train.manager import Manager, engine_of

# These options tell torch's class how to collect gradients and share buffers. Here that works by
# itself, so they are accepted and ignored.
NOT_NEEDED = frozenset(
    {
        "device_ids",
        "output_device",
        "dim",
        "broadcast_buffers",
        "bucket_cap_mb",
        "find_unused_parameters",
        "check_reduction",
        "gradient_as_bucket_view",
        "static_graph",
    }
)

log = logging.getLogger("everstep")


class DistributedDataParallel(torch.nn.Module):
    """Wraps a module. When `backward()` returns, its gradients are the job's average, and final.

    Gradients are reduced in buckets while the backward pass still runs. A parameter that no member
    has used keeps `.grad = None`. Buffers, such as BatchNorm's statistics, become the first
    member's when the step commits. The module's state is registered with the manager as `name`, so
    that joiners take it over. The script may call the inner module, too, on the same thread.

    In a replica group of several ranks, `ranks="copies"` says that each holds the whole module: all
    begin with the weights of rank 0, and are averaged as one model. `ranks="parts"` says that they
    hold stages or shards: rank r is averaged with rank r of the other groups alone.
    `everstep help copies` says what is assumed without the argument.

    Sparse gradients are reduced as dense ones. A copy, or what comes out of a pickle, is an
    `Unmanaged` module. Options of torch's class such as `find_unused_parameters` are accepted, and
    not needed. Those that would change the training raise ConfigError, and so does a module with
    nothing to train.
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
        _check_module(module, manager.backend)
        engine.holdings.add(name, module, ranks)
        self.module = module
        self._reducer = Reducer(engine, module, name)
        self._save_state: Callable[[], dict[str, Any]] = module.state_dict
        self._load_state: Callable[[dict[str, Any]], None] = partial(load_module_state, module)
        if flat_parameters(module):
            flat = FlatState(module)
            self._save_state = flat.state_dict
            self._load_state = flat.load_state_dict
        manager.register_state_dict_fn(name, self._load, self._save_state)
        manager.register(f"{name}.buffers", self._reducer.buffers)
        manager.register(f"{name}.trained", self._reducer)
        engine.modules.add(name, self._reducer)
        engine.modules.share_batches |= is_tensor_parallel(module)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within this block, backward passes only accumulate. The next one reduces the sum."""
        before = self._reducer.is_syncing
        self._reducer.is_syncing = False
        try:
            yield
        finally:
            self._reducer.is_syncing = before

    def join(self, **_: object) -> None:
        """Raises ConfigError, as does `register_comm_hook`."""
        raise ConfigError(
            "leave join() out, and draw the batches by an es.DistributedSampler: then an epoch "
            "ends in all groups after the same step"
        )

    def register_comm_hook(self, *_: object, **__: object) -> None:
        raise ConfigError("leave register_comm_hook() out: Everstep sends gradients as they are")

    def _load(self, state: dict[str, Any]) -> None:
        """Take over the job's state of the module, if it has the names that this module has."""
        self._reducer.differing = sorted(state.keys() ^ self._save_state().keys())
        if self._reducer.differing:
            # The script may be about to change the module, such as by pruning. The next forward
            # pass loads the state again.
            return
        self._load_state(state)
        # The buffers that an aborted step would return to are out of date now.
        self._reducer.is_used = False

    def __reduce_ex__(self, protocol: Any) -> Any:
        return Unmanaged, (self.module,)


class Unmanaged(torch.nn.Module):
    """A copy of a DistributedDataParallel, such as an average of the weights.

    It takes no part in the job. Its state has the same names as the original's.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.module = module
        self.training = module.training

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)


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
    if any(isinstance(part, torch.nn.SyncBatchNorm) for part in module.modules()):
        log.warning(
            "SyncBatchNorm takes its statistics over the ranks of each replica group, not over all "
            "groups"
        )
