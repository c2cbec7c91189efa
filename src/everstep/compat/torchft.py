"""Offers the API of torchft 0.2.0. A script imports `everstep.compat.torchft` instead of `torchft`.

The classes are Everstep's own, with torchft's arguments. Stores, ports and all timeouts but
`connect_timeout` are accepted and ignored. An argument that would change the training, and that
Everstep lacks, raises ConfigError.
"""

import enum
import functools
import logging
import sys
from collections.abc import Callable, Collection, Mapping
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import ReduceOp
from torch.utils import data as torch_data

import everstep.replica_groups.diloco
import everstep.replica_groups.manager
from everstep.compat.torchft_unsupported import UNSUPPORTED, advice, placeholder
from everstep.errors import ConfigError
from everstep.logs import announce
from everstep.replica_groups.ddp import DistributedDataParallel as DistributedDataParallel
from everstep.replica_groups.manager import AllReduce, engine_of
from everstep.replica_groups.members_group import MembersGroup
from everstep.replica_groups.optimizer import Optimizer as Optimizer
from everstep.settings import spelling
from everstep.settings.config import name_from_agent
from everstep.settings.worker_environment import copy_of_environment

# For each class of this module, the arguments of torchft's that it accepts and ignores.
NOT_NEEDED = {
    "Manager": frozenset(
        {
            "use_async_quorum",
            "timeout",
            "quorum_timeout",
            "quorum_retries",
            "heartbeat_interval",
            "store_addr",
            "store_port",
            "port",
            "hostname",
            "proactive_recovery_subscribe_timeout",
        }
    ),
    "DiLoCo": frozenset({"backup_device", "pin_memory", "use_bucketization", "bucket_cap_mb"}),
}
_VARIABLES_NOT_NEEDED = (
    "TORCHFT_MANAGER_PORT",
    "TORCHFT_OTEL_RESOURCE_ATTRIBUTES_JSON",
    "TORCHFT_QUORUM_RETRIES",
    "TORCHFT_QUORUM_TIMEOUT_SEC",
    "TORCHFT_TIMEOUT_SEC",
    "TORCHFT_TRIGGER_FR_ON_ABORT",
    "TORCHFT_USE_BUCKETIZATION",
    "TORCHFT_USE_OTEL",
    "TORCHFT_WATCHDOG_TIMEOUT_SEC",
)
_CONNECT_TIMEOUT_VARIABLE = "TORCHFT_CONNECT_TIMEOUT_SEC"
_DEFAULT_CONNECT_TIMEOUT = timedelta(seconds=60)

log = logging.getLogger("everstep")


def _stand_in(setting: str) -> Callable[..., str]:
    """Return a stand-in for one of torchft's process group or transport classes.

    Everstep creates those objects itself. So calling the stand-in just returns the string
    `setting`, which tells the Manager which backend or transport to use.
    """
    return lambda *_, **__: setting


ProcessGroupGloo = ProcessGroupBabyGloo = _stand_in("gloo")
ProcessGroupNCCL = ProcessGroupBabyNCCL = _stand_in("nccl")
HTTPTransport = _stand_in("http")
PGTransport = _stand_in("process_group")
OptimizerWrapper = Optimizer
PureDistributedDataParallel = DistributedDataParallel


class WorldSizeMode(enum.Enum):
    """Only `DYNAMIC` is supported. With `FIXED_WITH_SPARES`, the Manager raises ConfigError."""

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


class Manager(everstep.replica_groups.manager.Manager):
    """An `es.Manager` with torchft's arguments. It connects when created, and leaves at exit.

    - `pg`: `ProcessGroupGloo()`, `ProcessGroupNCCL()`, `ProcessGroupBabyGloo()` or
      `ProcessGroupBabyNCCL()`. These only select the backend.
    - `checkpoint_transport`: `HTTPTransport()` or `PGTransport()`. These only select the transport.
    - `replica_id`: the name of the replica group, unless `everstep run` has already named it.

    torchft's other timeouts, stores and ports are accepted and ignored. Any other unsupported
    argument raises ConfigError.
    """

    def __init__(
        self,
        pg: str,
        load_state_dict: Callable[[Any], object] | None,
        state_dict: Callable[[], Mapping[str, object]] | None,
        min_replica_size: int,
        *,
        lighthouse_addr: str | None = None,
        replica_id: str | None = None,
        rank: int | None = None,
        world_size: int | None = None,
        world_size_mode: WorldSizeMode = WorldSizeMode.DYNAMIC,
        connect_timeout: timedelta = _DEFAULT_CONNECT_TIMEOUT,
        checkpoint_transport: str | None = None,
        init_sync: bool = True,
        proactive_recovery: bool | None = None,
        **not_needed: object,
    ) -> None:
        _check_options("Manager", not_needed)
        if world_size_mode is not WorldSizeMode.DYNAMIC:
            raise ConfigError(
                "Everstep trains with all groups that are present, so world_size_mode must be "
                "DYNAMIC. To have the same number of samples in every step, use "
                "everstep.DistributedSampler(global_batch_size=...)"
            )
        environ = copy_of_environment()
        agents_name = name_from_agent(lighthouse=lighthouse_addr, group_size=world_size)
        super().__init__(
            backend=pg,
            min_replicas=min_replica_size,
            lighthouse=lighthouse_addr,
            replica_group_id=agents_name or replica_id,
            group_rank=rank,
            group_size=world_size,
            connect_timeout_s=_connect_timeout_s(connect_timeout, environ),
            proactive_recovery=proactive_recovery,
            recovery_transport=checkpoint_transport or "http",
            init_sync=init_sync,
            find_state=False,
        )
        if load_state_dict is not None and state_dict is not None:
            self.set_state_dict_fns(load_state_dict, state_dict)
        self.start().leave_with_script()
        ignored = [*not_needed, *(name for name in _VARIABLES_NOT_NEEDED if environ.get(name))]
        if agents_name and replica_id not in (None, agents_name):
            ignored.append(f"replica_id (`everstep run` has named this group {agents_name})")
        _log_ignored(self, ignored)

    def set_state_dict_fns(
        self,
        load_state_dict: Callable[[Any], object],
        state_dict: Callable[[], Mapping[str, object]],
    ) -> None:
        """Register the functions that load and return the script's state."""
        self.register_state_dict_fn("default", load_state_dict, state_dict)

    def start_quorum(self, *_: object, **__: object) -> None:
        """Begin a new step. Call this on every rank. All arguments are ignored."""
        # If the script has reduced tensors but never voted on that step, abort the step first.
        self._api.end_open_step()
        self.start_step()

    def wait_quorum(self) -> None:
        """Begin a step, unless one is already in progress."""
        self.start_step()

    def allreduce(  # type: ignore[override]
        self,
        tensor: torch.Tensor,
        should_quantize: bool = False,
        reduce_op: Any = ReduceOp.AVG,
        *,
        op: str = "",
    ) -> AllReduce:
        """Reduce `tensor` over the groups, with torchft's `reduce_op` or with Everstep's `op`."""
        if should_quantize:
            raise ConfigError(
                "only DiLoCo supports 8-bit quantization: remove should_quantize=True here"
            )
        return super().allreduce(tensor, op or reduce_op.name.lower())

    def should_commit(
        self,
        timeout: timedelta | None = None,  # noqa: ARG002
        *,
        skip_nonfinite: bool = True,
    ) -> bool:
        """Vote on the step, and return whether it committed. `timeout` is ignored."""
        return super().should_commit(skip_nonfinite=skip_nonfinite)

    def shutdown(self, wait: bool = True) -> None:  # noqa: ARG002
        """Leave the job. `wait` is ignored."""
        super().shutdown()


class DistributedSampler(torch_data.DistributedSampler[Any]):
    """Gives each replica group a fixed share of the dataset, as torchft does.

    The share of a missing group is skipped. `everstep.DistributedSampler` would give it to the
    other groups.

    `replica_group_id` is the proactive-recovery fork's name for `replica_rank`.
    """

    def __init__(
        self,
        dataset: torch_data.Dataset[Any],
        replica_rank: int | None = None,
        num_replica_groups: int | None = None,
        group_rank: int | None = None,
        num_replicas: int | None = None,
        *,
        replica_group_id: int | None = None,
        **options: Any,
    ) -> None:
        if replica_rank is None:
            replica_rank = replica_group_id
        elif replica_group_id is not None:
            raise ConfigError("replica_rank and replica_group_id mean the same: pass one of them")
        if replica_rank is None or num_replica_groups is None:
            raise ConfigError(
                "DistributedSampler needs this group's number and the number of groups: pass "
                "replica_rank and num_replica_groups"
            )
        group_size = torch.distributed.get_world_size() if num_replicas is None else num_replicas
        rank = torch.distributed.get_rank() if group_rank is None else group_rank
        world_size = group_size * num_replica_groups
        global_rank = rank + group_size * replica_rank
        super().__init__(dataset, world_size, global_rank, **options)


class ManagedProcessGroup(MembersGroup):
    """The Manager's process group. It has a name already, so `register` does nothing."""

    def __init__(self, manager: everstep.replica_groups.manager.Manager) -> None:
        super().__init__(engine_of(manager, "ManagedProcessGroup"), manager.backend)

    def register(self, name: str) -> ManagedProcessGroup:  # noqa: ARG002
        return self


class _CountsSteps(everstep.replica_groups.diloco.DiLoCo):
    """A DiLoCo that is used as in torchft: the script calls `step()` only on its own optimizer.

    Within the `with` block, hooks on that optimizer report each step to the DiLoCo.
    """

    def __enter__(self) -> Any:
        self._engine.begin_work()
        self._hooks = [
            self._optimizer.register_step_pre_hook(lambda *_: self.begin_step()),
            self._optimizer.register_step_post_hook(self._after_step),
        ]
        return self

    def __exit__(self, *_: object) -> None:
        for hook in self._hooks:
            hook.remove()

    def _after_step(self, *_: object) -> None:
        self.note_step()


class LocalSGD(_CountsSteps, everstep.replica_groups.diloco.LocalSGD):
    """Write `with LocalSGD(manager, model, optimizer, sync_every=100):` around the loop."""

    def __init__(
        self,
        manager: Manager,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        sync_every: int,
    ) -> None:
        super().__init__(manager, model, optimizer, sync_every=sync_every)


class DiLoCo(_CountsSteps):
    """Write `with DiLoCo(manager, fragments, inner, outer, sync_every=100):` around the loop."""

    def __init__(
        self,
        manager: Manager,
        model_fragments: list[torch.nn.Module],
        inner_optimizer: torch.optim.Optimizer,
        outer_optimizer: torch.optim.Optimizer | list[torch.optim.Optimizer],
        sync_every: int,
        *,
        fragment_sync_delay: int = 0,
        fragment_update_alpha: float = 0.0,
        should_quantize: bool = False,
        **not_needed: object,
    ) -> None:
        _check_options("DiLoCo", not_needed)
        _log_ignored(manager, not_needed)
        # torchft allows an outer optimizer for each fragment. Here the first one updates all
        # fragments, so all must have the same settings.
        outer = outer_optimizer if isinstance(outer_optimizer, list) else [outer_optimizer]
        have_same_settings = all(_settings_of(each) == _settings_of(outer[0]) for each in outer)
        has_several_param_groups = any(len(each.param_groups) > 1 for each in outer)
        if not have_same_settings or has_several_param_groups:
            raise ConfigError(
                "Everstep's DiLoCo has one outer optimizer, "
                "with the same settings for all parameters"
            )
        has_one_fragment = len(model_fragments) == 1
        model = model_fragments[0] if has_one_fragment else torch.nn.ModuleList(model_fragments)
        super().__init__(
            manager,
            model,
            inner_optimizer,
            sync_every=sync_every,
            outer_optimizer=functools.partial(_with_parameters, outer[0]),
            fragments=model_fragments,
            delay=fragment_sync_delay,
            alpha=fragment_update_alpha,
            should_quantize=should_quantize,
        )


def _settings_of(optimizer: torch.optim.Optimizer) -> tuple[type, dict[str, object]]:
    """Return the optimizer's class, and the settings of its first parameter group."""
    group = optimizer.param_groups[0]
    return type(optimizer), {name: group.get(name) for name in optimizer.defaults}


def _with_parameters(
    optimizer: torch.optim.Optimizer, parameters: list[torch.nn.Parameter]
) -> torch.optim.Optimizer:
    """Make the script's outer optimizer update `parameters`, DiLoCo's copy of the weights."""
    optimizer.param_groups[0]["params"] = parameters
    return optimizer


def _connect_timeout_s(argument: timedelta, environ: Mapping[str, str]) -> float:
    """Return the script's timeout, or else that of torchft's variable, or else the default."""
    text = spelling.variable(environ, _CONNECT_TIMEOUT_VARIABLE)
    if text and argument is _DEFAULT_CONNECT_TIMEOUT:
        return spelling.SECONDS.parse(text, _CONNECT_TIMEOUT_VARIABLE)
    return argument.total_seconds()


def _log_ignored(manager: Manager, names: Collection[str]) -> None:
    if names and engine_of(manager).settings().group.rank == 0:
        announce(log, "Everstep does not need these settings of torchft: %s", ", ".join(names))


def _check_options(name: str, options: Mapping[str, object]) -> None:
    """Raise ConfigError for any option that the class `name` cannot ignore."""
    given = [option for option, value in options.items() if value is not None]
    unsupported = [option for option in given if option not in NOT_NEEDED[name]]
    if unsupported:
        raise ConfigError(f"Everstep's {name} does not support {', '.join(unsupported)}: omit it")


def __getattr__(name: str) -> Any:
    """Return a placeholder for a name that only torchft has. Raise ImportError for any other.

    If this raised AttributeError, `from ... import name` would replace the advice by Python's own
    message. Only names such as `__path__` get an AttributeError, since Python probes for them.
    """
    if name.startswith("__"):
        raise AttributeError(name)
    if name in UNSUPPORTED:
        return placeholder(name)
    raise ImportError(advice(name))


# Scripts also import from torchft's submodules. This one module answers to all of their names.
_this_module = sys.modules[__name__]
_SUBMODULES = (
    "collectives",
    "coordination",
    "data",
    "ddp",
    "futures",
    "local_sgd",
    "manager",
    "multiprocessing_dummy_context",
    "optim",
    "otel",
    "parameter_server",
    "process_group",
    "quantization",
    "torchcomms",
    "torchx",
    "utils",
    "checkpointing",
    "checkpointing.http_transport",
    "checkpointing.pg_transport",
    "checkpointing.transport",
)
for _module in _SUBMODULES:
    sys.modules[f"{__name__}.{_module}"] = _this_module
    setattr(_this_module, _module.rpartition(".")[2], _this_module)
