"""Every name of torch that its documentation does not promise, and why Everstep needs it. Checked with torch 2.13.

- `ProcessGroupGloo`, its `_Options`, `_devices`, `_threads` and `_timeout`: `init_process_group` makes one group per
  process and never gives it up; a quorum needs one at will, on an address of our choice.
- `AllreduceOptions` and the backend's `allreduce([tensor], options)`: the public `all_reduce` wants a registered group
  and costs several times as much per call.
- `BroadcastOptions` and `broadcast([tensor], options)`: between two members a send.
- `Store`, subclassed: Gloo asks it for where the other ranks listen. torch's own TCPStore looks names up in the DNS
  (see store.py); ours answers from a meeting of the members.
- `ProcessGroupNCCL` and `ProcessGroupNCCL2`, their `Options` with `config`, `group_name` and `_timeout`,
  `eager_connect_single_device`, `abort`: as for Gloo. The keys under which rank 0 leaves the communicator's id in its
  store and the other ranks look for it.
- `distributed_c10d._world.pg_map`: every process group that the script has made, to abort them, and to free them where
  nobody waits for that. `group_count`: it names the next one, has counted one whose making was interrupted, and must be
  the same on all ranks.
- `rendezvous._rendezvous_handlers`: `register_rendezvous_handler` lets nobody replace that of "env://", by which a
  plain `init_process_group()` dials a store, for half an hour where that has gone. `TCPStore.__init__`, replaced for a
  while: it retries until its timeout, and no signal ends that.
- `distributed_c10d._get_default_store`: the only way to the store that the script's `init_process_group` has made.
- `checkpoint.filesystem._StorageInfo`: a checkpoint's `.metadata` says by these where each value lies, and every
  reader of the format unpickles them.
- `Variable._execution_engine.queue_callback`: the only way to run code when `backward()` has computed everything but
  has not returned; torch's own FSDP uses it.
- `_current_graph_task_id` and `_current_autograd_node`: whether a backward pass runs within another one.
- `_foreach_copy_`: torch's optimizers call it; copying 300 gradients one by one takes twice as long.
- `Module._parameters` and `_modules`: whether a model still has the same parameters is asked in each step, and
  `parameters()` takes ten times as long to tell.
- `Module._load_from_state_dict` and `_load_state_dict_post_hooks`: `load_state_dict` looks through all keys for each
  child of a module. With 10,000 children that takes half a minute, in which the other groups wait for a joiner.
- FSDP1's `_handle`, its `flat_param` with `_local_shard`, `uses_sharded_strategy` and `reshard`: a joiner needs the
  local parts. Its `state_dict` gathers the whole model on every rank, or refuses `use_orig_params`.
- `_register_process_group`: functional collectives look a group up by its name.
- `_disable_dynamo`: the public `torch.compiler.disable` imports the compiler where it decorates, which
  takes a second. This one does so at the first call.
- `numa.binding._get_logical_cpus_to_bind_to`: what torchrun's `--numa-binding` binds a worker to.
"""

import contextlib
import ctypes
import functools
import importlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from types import FrameType
from typing import Any, ParamSpec, Protocol, TypeVar, cast

import torch
import torch.distributed
from torch import Tensor
from torch._C import _distributed_c10d as _c10d
from torch._C._distributed_c10d import Store as Store
from torch._compile import _disable_dynamo
from torch.distributed.rendezvous import _rendezvous_handlers

from everstep.collectives.process_group import Membership, ReduceOp
from everstep.collectives.sockets import OpenSocket, is_open, open_recognised
from everstep.core.types import Address
from everstep.errors import ConfigError

P = ParamSpec("P")
T = TypeVar("T")
_LOOK_S = 0.001
_LOOK_MAX_S = 0.5

# Up to so many children of one module, torch's own `load_state_dict` is quick enough.
CHILDREN_MANY = 128


class TorchWork(Protocol):
    """An operation under way on a backend's thread."""

    def wait(self, timeout: timedelta = ...) -> bool: ...

    def is_completed(self) -> bool: ...


class TorchGloo(Protocol):
    """What we call on torch's ProcessGroupGloo."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> TorchWork: ...

    def broadcast(self, tensors: list[Tensor], opts: object) -> TorchWork: ...


def gloo_device(host: str) -> object:
    """Listens on `host`, any free port. Not lazy, whatever TORCH_GLOO_LAZY_INIT says: see `connect_gloo`."""
    create = torch.distributed.ProcessGroupGloo.create_device
    if "lazy_init" not in (create.__doc__ or ""):  # torch 2.6: there was no lazy device yet
        return create(hostname=host)
    return create(hostname=host, lazy_init=False)


class _MeetingStore(Store):
    """Gloo sets `.../<its rank>` once and gets every rank's; the first get is the meeting."""

    def __init__(self, meet: Callable[[bytes], list[bytes]]) -> None:
        super().__init__()
        self._meet = meet
        self._mine = b""
        self._all: list[bytes] = []

    # The stub says that values are str; Gloo's are bytes.
    def set(self, key: str, value: bytes) -> None:  # type: ignore[override]  # noqa: ARG002
        self._mine = bytes(value)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._all[int(key.rpartition("/")[2])]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002 - of the meeting
        if not self._all:
            self._all = self._meet(self._mine)

    def has_extended_api(self) -> bool:
        return False


def connect_gloo(
    me: Membership, threads: int, device: object, meet: Callable[[bytes], list[bytes]]
) -> TorchGloo:
    """Connect to every other rank now, and return the group; blocks without the GIL, raises RuntimeError.

    `threads` run its operations. `meet` takes what Gloo says of this rank and returns what it said of each; what it
    raises comes out of here. A lazy device would connect inside the first operation, where its sockets could not be
    noted beforehand.
    """
    gloo = torch.distributed.ProcessGroupGloo
    options = gloo._Options()  # type: ignore[attr-defined]  # the stub calls it Options
    options._devices = [device]
    options._timeout = timedelta(seconds=me.timeout_s)
    options._threads = threads
    return cast(TorchGloo, gloo(_MeetingStore(meet), me.rank, me.size, options))


class TorchNccl(Protocol):
    """What we call on torch's ProcessGroupNCCL; each call releases the GIL."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> TorchWork: ...

    def eager_connect_single_device(self, device: torch.device) -> None: ...

    def abort(self) -> None: ...


_NCCL_GROUP = "everstep"
_NCCL_ID_KEYS = ("0", f"{_NCCL_GROUP}/nccl_storekey_0")  # of ProcessGroupNCCL, of ProcessGroupNCCL2


def new_nccl(rank: int, size: int, timeout_s: float) -> tuple[TorchNccl, Store]:
    """A group that is connected to nobody yet, and the store that it alone uses.

    `eager_connect_single_device` makes the id on rank 0 (see `nccl_id_in`), and needs it there on the others
    (`put_nccl_id`).

    Torch's HashStore, without a socket and without Python: torch's own threads come back to the store, at the end of
    the interpreter, too.
    """
    group = _nccl_class()
    options = group.Options()
    options.group_name = _NCCL_GROUP  # type: ignore[assignment]  # a name is text
    # From torch 2.15 on the constructor would connect, before the members have exchanged the id.
    if hasattr(options, "lazy_init"):
        options.lazy_init = True
    # Connecting returns at once, or has a timeout. A blocking one waits in NCCL for every peer, alive or not.
    options.config.blocking = 0
    # Ours ends first (nccl.py); torch's would find fault with operations, and leave aborting to others.
    options._timeout = timedelta(seconds=2 * timeout_s)
    store = _c10d.HashStore()
    return cast(TorchNccl, group(store, rank, size, options)), store


def _nccl_class() -> "type[_c10d.ProcessGroupNCCL]":
    """What "nccl" means to this torch: since 2.15 ProcessGroupNCCL2, of which 2.14 has a preview."""
    release = tuple(map(int, torch.__version__.split(".")[:2]))
    newer: type[_c10d.ProcessGroupNCCL] | None = getattr(_c10d, "ProcessGroupNCCL2", None)
    return newer if newer is not None and release >= (2, 15) else _c10d.ProcessGroupNCCL


def nccl_id_in(store: Store, is_over: threading.Event) -> bytes | None:
    """Rank 0's, as soon as it has made it; None when it `is_over` before."""
    while not is_over.wait(_LOOK_S):
        for key in _NCCL_ID_KEYS:
            if store.check([key]):
                return bytes(store.get(key))
    return None


def put_nccl_id(store: Store, nccl_id: bytes) -> None:
    for key in _NCCL_ID_KEYS:
        store.set(key, nccl_id)  # type: ignore[arg-type]  # the stub says str; bytes are taken as they are


def allreduce_options(op: ReduceOp) -> object:
    """Made once and used for every call: building them costs more than issuing the operation."""
    options = _c10d.AllreduceOptions()
    options.reduceOp = _c10d.ReduceOp(getattr(_c10d.ReduceOp, op.name))
    return options


def name_of_reduction(options: Any) -> str:
    """What torch's own options of a reduction ask for: "sum", "avg", "min" or "max"; ConfigError for another."""
    asked = options.reduceOp if hasattr(options, "reduceOp") else options
    for name in ("sum", "avg", "min", "max"):
        if asked == getattr(_c10d.ReduceOp, name.upper()):
            return name
    raise ConfigError("process_group reduces with SUM, AVG, MIN or MAX only")


class _OwnRanks(Mapping[int, int]):
    """Of a group whose members come and go: a rank in the job is the same in the group.

    But `dist.get_rank(group)` asks by this process's rank in the script's own world, which is 0 in many members.
    """

    def __init__(self, group: torch.distributed.ProcessGroup) -> None:
        self._group = group

    def __getitem__(self, rank: int) -> int:
        if _is_get_rank(sys._getframe(2)):
            return self._group.rank()
        if not 0 <= rank < len(self):
            raise KeyError(rank)
        return rank

    def __contains__(self, rank: object) -> bool:
        return _is_get_rank(sys._getframe(2)) or rank in range(len(self))

    def __iter__(self) -> Iterator[int]:
        return iter(range(len(self)))

    def __len__(self) -> int:
        return self._group.size()


def _is_get_rank(frame: FrameType) -> bool:
    return frame.f_code is torch.distributed.get_rank.__code__


def register_group(group: torch.distributed.ProcessGroup, name: str) -> None:
    """Let functional collectives find it by the name, which its `getGroupName` returns, and `broadcast` its ranks.

    torch then holds on to the group for as long as the process lives.
    """
    _c10d._register_process_group(name, group)  # type: ignore[arg-type]  # a name is text
    torch.distributed.distributed_c10d._world.pg_group_ranks[group] = _OwnRanks(group)  # type: ignore[assignment]


def broadcast_options(root: int) -> object:
    """As `allreduce_options`."""
    options = _c10d.BroadcastOptions()
    options.rootRank = root
    return options


def destroy_process_groups() -> list[object]:
    """All that the script has made. To free them takes Gloo up to 40 ms: let go of what this returns elsewhere."""
    world = torch.distributed.distributed_c10d._world
    groups: list[object] = [*world.pg_map]
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
    return groups


def number_process_groups(first: int) -> None:
    """Name the groups that the script makes from here on: the same on all ranks, and never as those before.

    A store that something still refers to has the addresses that were told there under the earlier names.
    """
    torch.distributed.distributed_c10d._world.group_count = first


def abort_nccl_groups() -> None:
    """Let every operation of the NCCL groups that the script has made end, without a result. Any thread."""
    for group, (backends, _) in tuple(torch.distributed.distributed_c10d._world.pg_map.items()):
        if "nccl" in backends:
            group._get_backend(torch.device("cuda")).abort()


@contextlib.contextmanager
def meets_by(find: Callable[[], tuple[Store, int, int]]) -> Iterator[None]:
    """Within the block a plain `init_process_group()` has the store, rank and world size that `find` returns.

    And every other TCPStore waits for its server in Python, where an exception can end that: torch sleeps.
    """
    name = "env"
    before, connect = _rendezvous_handlers[name], _c10d.TCPStore.__init__

    def init(
        store: Store,
        host_name: str,
        port: int,
        world_size: int | None = None,
        is_master: bool = False,
        timeout: timedelta = timedelta(seconds=300),
        *rest: Any,
        **options: Any,
    ) -> None:
        if not is_master:
            _await_server(host_name, port, timeout.total_seconds())
        connect(store, host_name, port, world_size, is_master, timeout, *rest, **options)  # type: ignore[arg-type]

    _rendezvous_handlers[name] = lambda *_, **__: iter([find()])
    _c10d.TCPStore.__init__ = init  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        _rendezvous_handlers[name] = before
        _c10d.TCPStore.__init__ = connect  # type: ignore[method-assign]


def _await_server(host: str, port: int, timeout_s: float) -> None:
    deadline, pause_s = time.monotonic() + timeout_s, _LOOK_S
    while True:
        try:
            socket.create_connection(
                (host, port), max(_LOOK_S, deadline - time.monotonic())
            ).close()
            return
        except OSError as error:
            if time.monotonic() >= deadline:
                raise torch.distributed.DistNetworkError(
                    f"no store answers at {host}:{port} within {timeout_s:g} s: {error}"
                ) from None
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _LOOK_MAX_S)


def ports_of_stores(frame: FrameType | None) -> set[int]:
    """Of the TCPStores that it may wait in: what its functions have in variables, and in attributes of `self`."""
    ports = set()
    while frame is not None:
        variables = [*frame.f_locals.values(), *frame.f_globals.values()]
        variables += getattr(frame.f_locals.get("self"), "__dict__", {}).values()
        # there it may be half made
        for store in variables if frame.f_code.co_filename != __file__ else ():
            while type(store) is _c10d.PrefixStore:
                store = store.underlying_store
            if type(store) is _c10d.TCPStore:
                ports.add(store.port)
        frame = frame.f_back
    return ports


def reconnect_store(severed: OpenSocket, address: Address, timeout_s: float) -> None:
    """Let the TCPStore that has this connection work again, with a new one: it remembers nothing of the old one.

    Raises OSError and RuntimeError where its server has gone.
    """
    open_it = functools.partial(
        _c10d.TCPStore, *address, wait_for_workers=False, timeout=timedelta(seconds=timeout_s)
    )
    _store, new = open_recognised(open_it, lambda ends: ends.remote == address)
    if is_open(severed):
        os.dup2(new.fd, severed.fd, inheritable=False)


def keep_beyond_exit(group: TorchGloo | TorchNccl) -> None:
    """Let no end of the interpreter free it: that joins its threads, and would wait for a stuck one."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))


def free_at_last(group: TorchGloo) -> None:
    """Undo `keep_beyond_exit`."""
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(group))


def queue_backward_callback(callback: Callable[[], None]) -> None:
    """Run `callback` once when the backward pass that is under way has computed every gradient, before it returns.

    Only from within a backward pass (a hook); from elsewhere torch raises RuntimeError. What `callback` raises comes
    out of `backward()`.
    """
    torch.autograd.Variable._execution_engine.queue_callback(callback)


# Of the one that this thread is in, from within a hook; -1 elsewhere. A backward pass within another has its own.
backward_pass_id = torch._C._current_graph_task_id


def enclosing_backward_node() -> "torch.autograd.graph.Node | None":
    """In a callback of `queue_backward_callback`: the node of the pass around this one that has run it, if any.

    There is one where activation checkpoints are reentrant: they call `backward()` within the backward pass.
    """
    return torch._C._current_autograd_node()


def default_store() -> Store:
    """Of the script's own process group, which must be initialized."""
    return torch.distributed.distributed_c10d._get_default_store()


def checkpoint_place(file: str, offset: int, length: int) -> object:
    """Return what torch.distributed.checkpoint's `.metadata` holds for these bytes of a file."""
    filesystem = importlib.import_module("torch.distributed.checkpoint.filesystem")
    return filesystem._StorageInfo(file, offset, length)


def untraced(function: Callable[P, T]) -> Callable[P, T]:
    """Keep torch.compile from looking into `function`: it would take a minute to find nothing."""
    return _disable_dynamo(function)


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """`target.copy_(source)` for each pair, in one call."""
    if targets:
        torch._foreach_copy_(list(targets), list(sources))


def tables_of(module: torch.nn.Module) -> list[Mapping[str, object]]:
    """Where `module`, and each one within it, keeps its parameters and its children: live, by name."""
    return [table for each in module.modules() for table in (each._parameters, each._modules)]


def load_module_state(module: torch.nn.Module, state: dict[str, Any]) -> None:
    """Do what `module.load_state_dict(state)` does, in linear time also for very many children."""
    parts = list(module.modules())
    is_wide = any(len(part._modules) > CHILDREN_MANY for part in parts)
    has_own_way = getattr(
        module.load_state_dict, "__func__", None
    ) is not torch.nn.Module.load_state_dict or any(
        part._load_state_dict_post_hooks for part in parts
    )
    if not is_wide or has_own_way:
        module.load_state_dict(state)
        return
    metadata = getattr(state, "_metadata", {})
    missing: list[str] = []
    unexpected: list[str] = []
    errors: list[str] = []

    def load(part: torch.nn.Module, own: dict[str, Any], prefix: str) -> None:
        about = metadata.get(prefix[:-1], {})
        part._load_from_state_dict(own, prefix, about, True, missing, unexpected, errors)
        by_child: dict[str, dict[str, Any]] = {}
        for key, value in own.items():
            name, dot, _ = key.removeprefix(prefix).partition(".")
            if dot and key.startswith(prefix):
                by_child.setdefault(name, {})[key] = value
        for name, child in part._modules.items():
            if child is not None:
                load(child, by_child.get(name, {}), f"{prefix}{name}.")

    load(module, dict(state), "")
    errors += [f"Missing key in state_dict: {key}" for key in missing]
    errors += [f"Unexpected key in state_dict: {key}" for key in unexpected]
    if errors:
        raise RuntimeError(
            f"Error(s) in loading state_dict for {type(module).__name__}: {'; '.join(errors)}"
        )


def flat_parameters(module: torch.nn.Module) -> list[Tensor]:
    """Those that FSDP1 has made of the module's parameters: autograd sees these."""
    return [handle.flat_param for handle in _flat_handles(module)]


def flat_shards(module: torch.nn.Module) -> list[Tensor]:
    """This rank's values of each. Nothing gathered is left beside them: they may be overwritten."""
    for handle in _flat_handles(module):
        # else never gathered yet
        if handle.uses_sharded_strategy and hasattr(handle.flat_param, "_local_shard"):
            handle.reshard(True)
    return [flat.data for flat in flat_parameters(module)]


def _flat_handles(module: torch.nn.Module) -> list[Any]:
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return []
    parts = fsdp.FullyShardedDataParallel.fsdp_modules(module)
    return [part._handle for part in parts if part._handle is not None]


def cpus_near_gpus(mode: str) -> list[list[int]]:
    """For each GPU that is visible. `mode`: as `--numa-binding` has it."""
    from torch.numa import binding  # older releases of torch have none

    options = binding.NumaOptions(binding.AffinityMode(mode))
    near = binding._get_logical_cpus_to_bind_to
    return [
        sorted(near(gpu_index=index, numa_options=options))
        for index in range(torch.cuda.device_count())
    ]
