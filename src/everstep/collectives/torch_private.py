"""Wraps the private and undocumented APIs of torch that Everstep needs.

So this is the file to read when a new release of torch breaks Everstep. Each section begins with
the private names that it uses, and says why the public ones do not serve. They were checked with
torch 2.13. The only other file that uses such a name is monitor/step_hook.py.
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
from torch.distributed.utils import _to_kwargs

from everstep.collectives.process_group import Membership, ReduceOp
from everstep.collectives.sockets import OpenSocket, is_open, open_and_identify
from everstep.core.types import Address
from everstep.errors import ConfigError

P = ParamSpec("P")
T = TypeVar("T")
_POLL_INTERVAL_S = 0.001
# `_await_server` doubles the interval after each try, up to this maximum.
_POLL_INTERVAL_MAX_S = 0.5

# torch's own `load_state_dict` is quick enough while no module has more children than this.
QUICK_LOAD_CHILDREN_MAX = 128


# ---- a Gloo group for one quorum
#
# `ProcessGroupGloo` with its `_Options`, `_devices`, `_threads` and `_timeout`:
# `init_process_group` makes one group per process and never replaces it. We need a new group for
# each quorum, at any time, and on an address of our choice.
#
# A subclass of `Store`: Gloo asks a store where the other ranks listen. torch's TCPStore can
# stall on DNS lookups (see store.py). So the members exchange their addresses without it, and our
# subclass hands the addresses to Gloo.


class TorchWork(Protocol):
    """An operation that is under way on a thread of torch's backend."""

    def wait(self, timeout: timedelta = ...) -> bool: ...

    def is_completed(self) -> bool: ...


class TorchGloo(Protocol):
    """The methods that we call on torch's ProcessGroupGloo."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> TorchWork: ...

    def broadcast(self, tensors: list[Tensor], opts: object) -> TorchWork: ...


def gloo_device(host: str) -> object:
    """Return a Gloo device that listens on a free port of `host`.

    It is never lazy, whatever TORCH_GLOO_LAZY_INIT says. A lazy device would connect within the
    first operation, so we could not record its sockets while the group is built.
    """
    create = torch.distributed.ProcessGroupGloo.create_device
    # torch 2.6 has no lazy devices yet.
    if "lazy_init" not in (create.__doc__ or ""):
        return create(hostname=host)
    return create(hostname=host, lazy_init=False)


class _AllGatherStore(Store):
    """The store from which Gloo learns the addresses of all ranks.

    Gloo sets the key `.../<its rank>` once, and then gets the key of every rank. At its first get
    or wait, `all_gather` exchanges the values of all members.
    """

    def __init__(self, all_gather: Callable[[bytes], list[bytes]]) -> None:
        super().__init__()
        self._all_gather = all_gather
        self._own_value = b""
        self._values_by_rank: list[bytes] = []

    # The stub says that values are str; Gloo's are bytes.
    def set(self, key: str, value: bytes) -> None:  # type: ignore[override]  # noqa: ARG002
        self._own_value = bytes(value)

    def get(self, key: str) -> bytes:
        self.wait([key])
        _, _, rank = key.rpartition("/")
        return self._values_by_rank[int(rank)]

    # `all_gather` has a timeout of its own.
    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:  # noqa: ARG002
        if not self._values_by_rank:
            self._values_by_rank = self._all_gather(self._own_value)

    # With False, Gloo gets the keys one by one, and does not call methods such as `multi_get`.
    def has_extended_api(self) -> bool:
        return False


def connect_gloo(
    me: Membership, threads: int, device: object, all_gather: Callable[[bytes], list[bytes]]
) -> TorchGloo:
    """Connect to every other rank now, and return the group.

    This blocks without the GIL, and raises RuntimeError if it fails. `threads` is the number of
    threads for the group's operations. `all_gather` takes the value that Gloo publishes for this
    rank, and returns every rank's. An exception from `all_gather` propagates.
    """
    gloo = torch.distributed.ProcessGroupGloo
    options = gloo._Options()  # type: ignore[attr-defined]  # the stub calls it Options
    options._devices = [device]
    options._timeout = timedelta(seconds=me.timeout_s)
    options._threads = threads
    return cast(TorchGloo, gloo(_AllGatherStore(all_gather), me.rank, me.size, options))


# ---- an NCCL group for one quorum
#
# `ProcessGroupNCCL` and `ProcessGroupNCCL2`, their `Options` with `config`, `group_name` and
# `_timeout`, and the methods `eager_connect_single_device` and `abort`: the reason is the same as
# for Gloo.
#
# The store keys of the communicator's id: torch writes the id to the store on rank 0, and reads it
# from the store on the other ranks. It expects one shared store, but here each rank has a local
# one. So we copy the id from rank 0's store to the others, and must know its key.


class TorchNccl(Protocol):
    """The methods that we call on torch's ProcessGroupNCCL. Each call releases the GIL."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> TorchWork: ...

    def eager_connect_single_device(self, device: torch.device) -> None: ...

    def abort(self) -> None: ...


_NCCL_GROUP = "everstep"
# ProcessGroupNCCL uses the first key, and ProcessGroupNCCL2 the second.
_NCCL_ID_KEYS = ("0", f"{_NCCL_GROUP}/nccl_storekey_0")


def new_nccl(rank: int, size: int, timeout_s: float) -> tuple[TorchNccl, Store]:
    """Return a group that is connected to nobody yet, and the store that it alone uses.

    On rank 0, `eager_connect_single_device` makes the communicator's id and puts it into the store
    (see `wait_for_nccl_id`). On the other ranks it reads the id from the store (see `put_nccl_id`).

    The store is torch's HashStore, which needs neither a socket nor Python. That matters because
    torch's own threads keep using the store, even while the interpreter shuts down.
    """
    group_class = _nccl_class()
    options = group_class.Options()
    options.group_name = _NCCL_GROUP  # type: ignore[assignment]  # a name is text
    # Without `lazy_init`, torch 2.15 and later connect in the constructor. That is too early, since
    # the members have not exchanged the id yet.
    if hasattr(options, "lazy_init"):
        options.lazy_init = True
    # A blocking communicator would wait within NCCL for every peer, alive or not. With a
    # non-blocking one, the call that connects returns at once or has a timeout.
    options.config.blocking = 0
    # Our own timeout (nccl.py) must expire first. At its timeout, torch would report the operations
    # as failed, but would not abort them.
    options._timeout = timedelta(seconds=2 * timeout_s)
    store = _c10d.HashStore()
    return cast(TorchNccl, group_class(store, rank, size, options)), store


def _nccl_class() -> "type[_c10d.ProcessGroupNCCL]":
    """Return the class that "nccl" means in this release of torch.

    Since 2.15 that is ProcessGroupNCCL2. In 2.14 it exists only as a preview.
    """
    release = tuple(map(int, torch.__version__.split(".")[:2]))
    newer: type[_c10d.ProcessGroupNCCL] | None = getattr(_c10d, "ProcessGroupNCCL2", None)
    return newer if newer is not None and release >= (2, 15) else _c10d.ProcessGroupNCCL


def wait_for_nccl_id(store: Store, cancelled: threading.Event) -> bytes | None:
    """Wait until rank 0 has made the id, and return it. Return None if `cancelled` is set first."""
    while not cancelled.wait(_POLL_INTERVAL_S):
        for key in _NCCL_ID_KEYS:
            if store.check([key]):
                return bytes(store.get(key))
    return None


def put_nccl_id(store: Store, nccl_id: bytes) -> None:
    for key in _NCCL_ID_KEYS:
        # The stub asks for str, but bytes are taken as they are.
        store.set(key, nccl_id)  # type: ignore[arg-type]


# ---- operations of such groups, and their end
#
# `AllreduceOptions` and the backend's `allreduce([tensor], options)`: the public `all_reduce` wants
# a registered group, and costs several times as much per call.
#
# `BroadcastOptions` and `broadcast([tensor], options)`: the public `broadcast` wants a registered
# group, too. In a group of two members, we also use a broadcast as a send.


def allreduce_options(op: ReduceOp) -> object:
    """Return torch's options for an allreduce.

    Reuse the result, since creating the options costs more than issuing the operation.
    """
    options = _c10d.AllreduceOptions()
    options.reduceOp = _c10d.ReduceOp(getattr(_c10d.ReduceOp, op.name))
    return options


def broadcast_options(root: int) -> object:
    """Return torch's options for a broadcast from rank `root`."""
    options = _c10d.BroadcastOptions()
    options.rootRank = root
    return options


def leak_group(group: TorchGloo | TorchNccl) -> None:
    """Keep the group from being freed, even when the interpreter ends.

    Freeing the group joins its threads, and would block if one of them is stuck.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))


def undo_leak(group: TorchGloo) -> None:
    """Undo `leak_group`."""
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(group))


# ---- the members of the job as a process group that scripts pass to torch's collectives
#
# `_register_process_group`: functional collectives look a group up by its name.
#
# `_world.pg_group_ranks`: `broadcast` and `get_rank` translate ranks with this table.
#
# `_world.default_pg`, `pg_map`, `pg_names` and `pg_backend_config`: only `init_process_group` makes
# a default group, and only from a backend and a fixed number of ranks.
#
# `_get_default_group` is replaced: `get_rank(group)` always calls it, and so would raise in a
# script that has no default group.
#
# `_rank_not_in_group` is replaced for a while: we want to see the script's collectives, and torch
# has no hook for those on the CPU. Every collective calls this function, so it serves as the hook.


def name_of_reduction(options: Any) -> str:
    """Return what torch's options of a reduction ask for: "sum", "avg", "min" or "max".

    Raise ConfigError for any other operation.
    """
    reduce_op = options.reduceOp if hasattr(options, "reduceOp") else options
    for name in ("sum", "avg", "min", "max"):
        if reduce_op == getattr(_c10d.ReduceOp, name.upper()):
            return name
    raise ConfigError("process_group reduces with SUM, AVG, MIN or MAX only")


# `get_rank` calls `get_group_rank`, which calls a method of `_MemberRankTable`. So from that
# method, the frame of `get_rank` is two frames up.
_GET_RANK_DEPTH = 2


class _MemberRankTable(Mapping[int, int]):
    """torch's table from ranks in the world to ranks in a group, for members that come and go.

    Every rank maps to itself, so `broadcast(tensor, 2, group)` means the member with rank 2.

    `dist.get_rank(group)` is a special case: it looks up `dist.get_rank()` here. If each member is
    a single process, `dist.get_rank()` is 0 in every member, and all would get the answer 0. So we
    recognise `get_rank` by its frame, and answer it with `group.rank()`.
    """

    def __init__(self, group: torch.distributed.ProcessGroup) -> None:
        self._group = group

    def __getitem__(self, rank: int) -> int:
        if _is_get_rank(sys._getframe(_GET_RANK_DEPTH)):
            return self._group.rank()
        if not 0 <= rank < len(self):
            raise KeyError(rank)
        return rank

    def __contains__(self, rank: object) -> bool:
        return _is_get_rank(sys._getframe(_GET_RANK_DEPTH)) or rank in range(len(self))

    def __iter__(self) -> Iterator[int]:
        return iter(range(len(self)))

    def __len__(self) -> int:
        return self._group.size()


def _is_get_rank(frame: FrameType) -> bool:
    return frame.f_code is torch.distributed.get_rank.__code__


def register_group(group: torch.distributed.ProcessGroup, name: str) -> None:
    """Let functional collectives find the group by `name`, and `broadcast` find its ranks.

    `name` must be what the group's `getGroupName` returns. torch holds on to the group for as long
    as the process lives.
    """
    _c10d._register_process_group(name, group)  # type: ignore[arg-type]  # a name is text
    world = torch.distributed.distributed_c10d._world
    world.pg_group_ranks[group] = _MemberRankTable(group)  # type: ignore[assignment]
    if not torch.distributed.is_initialized():
        torch.distributed.distributed_c10d._get_default_group = _default_or_members_group


def make_default_group(group: torch.distributed.ProcessGroup) -> Callable[[], None]:
    """Make a registered group torch's default group. Return a function that undoes this."""
    world = torch.distributed.distributed_c10d._world
    before = world.default_pg
    backend = "everstep"
    # `destroy_process_group`, `get_backend` and the profiler look the default group up in these.
    tables_and_entries: list[tuple[Any, object]] = [
        (world.pg_map, (backend, _c10d.HashStore())),
        (world.pg_names, group.group_name),
        (world.pg_backend_config, backend),
    ]
    for table, entry in tables_and_entries:
        table[group] = entry
    world.default_pg = group

    def undo() -> None:
        for table, _ in tables_and_entries:
            table.pop(group, None)
        if world.default_pg is group:
            world.default_pg = before

    return undo


_original_get_default_group = torch.distributed.distributed_c10d._get_default_group


def _default_or_members_group() -> torch.distributed.ProcessGroup:
    """Return the default group, in place of torch's `_get_default_group`.

    If there is none and the caller is `get_rank(group)` with a group from `register_group`, return
    that group.
    """
    caller = sys._getframe(1)
    if not torch.distributed.is_initialized() and _is_get_rank(caller):
        group: torch.distributed.ProcessGroup = caller.f_locals["group"]
        ranks: object = torch.distributed.distributed_c10d._world.pg_group_ranks.get(group)
        if isinstance(ranks, _MemberRankTable):
            return group
    return _original_get_default_group()


class CollectiveWatcher(Protocol):
    def __call__(self, frame: FrameType, *, is_named: bool) -> None: ...


_original_rank_not_in_group = torch.distributed.distributed_c10d._rank_not_in_group
_watchers: list[CollectiveWatcher] = []
# The names of torch's collectives begin with one of these.
_COLLECTIVES = ("all_", "barrier", "broadcast", "gather", "monitored_barrier", "reduce", "scatter")


def watch_default_group(watcher: CollectiveWatcher) -> Callable[[], None]:
    """Call `watcher` before each collective on the default group. Return a function to stop this.

    `watcher` gets the frame of torch's collective. `is_named` says whether the collective's caller
    passed the default group explicitly, instead of None.
    """
    c10d = torch.distributed.distributed_c10d

    def stop() -> None:
        if watcher in _watchers:
            _watchers.remove(watcher)
        if not _watchers:
            c10d._rank_not_in_group = _original_rank_not_in_group

    _watchers.append(watcher)
    c10d._rank_not_in_group = _watched_rank_not_in_group
    return stop


def _watched_rank_not_in_group(group: torch.distributed.ProcessGroup | None) -> bool:
    world: object = torch.distributed.group.WORLD
    # The exact type check skips a default group that is Everstep's own subclass of ProcessGroup.
    if (group is None or group is world) and type(world) is torch.distributed.ProcessGroup:
        frame = sys._getframe(1)
        if frame.f_code.co_name.startswith(_COLLECTIVES):
            # Did the script name the default group, or pass None? `group` does not always tell,
            # since some collectives have replaced None by the default group by now. So look at the
            # frame of their logging decorator, which still has the script's original arguments.
            arguments = [group]
            caller = frame.f_back
            if caller is not None and caller.f_globals is vars(torch.distributed.c10d_logger):
                arguments = [*caller.f_locals["args"], *caller.f_locals["kwargs"].values()]
            is_named = any(argument is world for argument in arguments)
            for watcher in tuple(_watchers):
                watcher(frame, is_named=is_named)
    return _original_rank_not_in_group(group)


# ---- the script's own process groups and stores, mostly for `restartable`
#
# `_get_default_store`: nothing else returns the store that `init_process_group` has made.
#
# `_world.pg_map`: it lists every process group that the script has made. We abort them, and free
# them on a thread that nobody waits for.
#
# `_world.group_count`: torch names the next group after this counter, so it must be the same on all
# ranks. But torch also counts a group whose creation was interrupted, and only some ranks may have
# begun that group. So we set the counter before each call of a restartable function.
#
# `_rendezvous_handlers`: a plain `init_process_group()` dials a store through the handler of
# "env://", and retries for half an hour if that store has gone. So we replace the handler, which
# the public `register_rendezvous_handler` refuses to do.
#
# `TCPStore.__init__` is replaced for a while: the original keeps trying to connect until its
# timeout, and no signal ends that wait.


def default_store() -> Store:
    """Return the store of the script's own process group, which must be initialized."""
    return torch.distributed.distributed_c10d._get_default_store()


def destroy_process_groups() -> list[object]:
    """Destroy all process groups that the script has made, and return them.

    Gloo takes up to 40 ms to free them, so drop the returned list on another thread.
    """
    world = torch.distributed.distributed_c10d._world
    groups: list[object] = [*world.pg_map]
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
    return groups


def number_process_groups(first: int) -> None:
    """Number the script's next process groups from `first` on.

    Use the same numbers on all ranks, and never those of earlier groups. An old store may still be
    alive, with the addresses that were published under the earlier numbers.
    """
    torch.distributed.distributed_c10d._world.group_count = first


def abort_nccl_groups() -> None:
    """End all operations of the script's NCCL groups without a result. Any thread may call this."""
    for group, (backend, _) in tuple(torch.distributed.distributed_c10d._world.pg_map.items()):
        # `backend` is a text such as "nccl" or "cpu:gloo,cuda:nccl".
        if "nccl" in backend:
            group._get_backend(torch.device("cuda")).abort()


@contextlib.contextmanager
def override_env_rendezvous(get_store: Callable[[], tuple[Store, int, int]]) -> Iterator[None]:
    """Let a plain `init_process_group()` within the block use what `get_store` returns.

    `get_store` returns the store, the rank and the world size.

    The block also changes how a new TCPStore client waits for its server. torch would sleep in C++,
    where nothing can interrupt it. Here it waits in Python, where an exception can end the wait.
    """
    name = "env"
    original_handler = _rendezvous_handlers[name]
    original_init = _c10d.TCPStore.__init__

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
        arguments = (host_name, port, world_size, is_master, timeout, *rest)
        original_init(store, *arguments, **options)  # type: ignore[arg-type]

    # torch expects an iterator from a handler, and takes its first item.
    _rendezvous_handlers[name] = lambda *_, **__: iter([get_store()])
    _c10d.TCPStore.__init__ = init  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        _rendezvous_handlers[name] = original_handler
        _c10d.TCPStore.__init__ = original_init  # type: ignore[method-assign]


def _await_server(host: str, port: int, timeout_s: float) -> None:
    """Wait until `host:port` accepts connections. Raise torch's error at the timeout."""
    deadline = time.monotonic() + timeout_s
    pause_s = _POLL_INTERVAL_S
    while True:
        try:
            remaining_s = max(_POLL_INTERVAL_S, deadline - time.monotonic())
            socket.create_connection((host, port), remaining_s).close()
            return
        except OSError as error:
            if time.monotonic() >= deadline:
                raise torch.distributed.DistNetworkError(
                    f"no store answered at {host}:{port} within {timeout_s:g} s: {error}"
                ) from None
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _POLL_INTERVAL_MAX_S)


def ports_of_stores(frame: FrameType | None) -> set[int]:
    """Return the ports of the TCPStores in which the thread with this stack may be waiting.

    torch keeps no list of stores. So this looks at the local and global variables of each function
    on the stack, and at the attributes of its `self`.
    """
    ports = set()
    while frame is not None:
        # Skip this file's own frames. A store there may be under construction, without a port yet.
        if frame.f_code.co_filename != __file__:
            variables = [*frame.f_locals.values(), *frame.f_globals.values()]
            variables += getattr(frame.f_locals.get("self"), "__dict__", {}).values()
            for store in variables:
                while type(store) is _c10d.PrefixStore:
                    store = store.underlying_store
                if type(store) is _c10d.TCPStore:
                    ports.add(store.port)
        frame = frame.f_back
    return ports


def reconnect_store(severed: OpenSocket, address: Address, timeout_s: float) -> None:
    """Replace a TCPStore's severed connection by a new one, under the same descriptor.

    The script's store object thus works again. It does not notice the swap, since it keeps nothing
    of the connection but the descriptor. Raise OSError or RuntimeError if its server has gone.
    """
    open_it = functools.partial(
        _c10d.TCPStore, *address, wait_for_workers=False, timeout=timedelta(seconds=timeout_s)
    )
    # Open a second store, and find its socket. `_store` keeps that socket open until the `dup2`.
    _store, replacement = open_and_identify(open_it, lambda ends: ends.remote == address)
    # If the old socket was closed meanwhile, its descriptor may belong to another file by now.
    if is_open(severed):
        os.dup2(replacement.fd, severed.fd, inheritable=False)


# ---- the backward pass
#
# `Variable._execution_engine.queue_callback`: there is no other way to run code when `backward()`
# has computed everything but has not returned. torch's own FSDP uses it.
#
# `_current_graph_task_id` and `_current_autograd_node`: they tell whether a backward pass runs
# within another one.


def queue_backward_callback(callback: Callable[[], None]) -> None:
    """Run `callback` once when the current backward pass has computed every gradient.

    Call this from a hook within a backward pass. Anywhere else torch raises RuntimeError. The
    callback runs before `backward()` returns, and what it raises comes out of `backward()`.
    """
    torch.autograd.Variable._execution_engine.queue_callback(callback)


# In a hook this returns the id of the thread's backward pass, and anywhere else -1. A backward pass
# within another one has an id of its own.
backward_pass_id = torch._C._current_graph_task_id


def enclosing_backward_node() -> "torch.autograd.graph.Node | None":
    """Return the node of an outer backward pass that has started the current one, if there is one.

    Call this in a callback of `queue_backward_callback`. There is an outer pass when activation
    checkpoints are reentrant, since they call `backward()` within the backward pass.
    """
    return torch._C._current_autograd_node()


# ---- modules
#
# `Module._parameters` and `_modules`: each step checks that a model still has the same parameters,
# and with `parameters()` that check takes ten times as long.
#
# `Module._non_persistent_buffers_set`: it tells whether a buffer is in the `state_dict()`. The only
# public way to find that out is to make the whole `state_dict()`.
#
# `Module._load_from_state_dict` and `_load_state_dict_post_hooks`: `load_state_dict` looks through
# all keys for each child of a module. With 10,000 children that takes half a minute, in which the
# other groups wait for a joiner.
#
# FSDP1's `_handle`, with `uses_sharded_strategy`, `reshard`, `flat_param` and its `_local_shard`: a
# joiner needs the local parts. FSDP1's `state_dict` gathers the whole model on every rank, or
# refuses `use_orig_params`.


def tables_of(module: torch.nn.Module) -> list[Mapping[str, object]]:
    """Return the live dicts in which `module` and its submodules keep parameters and children."""
    return [table for each in module.modules() for table in (each._parameters, each._modules)]


def own_parameters(module: torch.nn.Module) -> dict[str, Any]:
    """Return the module's own table of its parameters, into which `functional_call` writes."""
    return module._parameters


def is_persistent(owner: torch.nn.Module, buffer: str) -> bool:
    """Return whether this buffer is a part of its module's `state_dict()`."""
    return buffer not in owner._non_persistent_buffers_set


def load_module_state(module: torch.nn.Module, state: dict[str, Any]) -> None:
    """Do what `module.load_state_dict(state)` does, but in linear time even with many children."""
    parts = list(module.modules())
    is_wide = any(len(part._modules) > QUICK_LOAD_CHILDREN_MAX for part in parts)
    loader = getattr(module.load_state_dict, "__func__", None)
    has_own_loader = loader is not torch.nn.Module.load_state_dict
    has_hooks = any(part._load_state_dict_post_hooks for part in parts)
    # The quick way below would skip an overridden `load_state_dict`, and the post hooks.
    if not is_wide or has_own_loader or has_hooks:
        module.load_state_dict(state)
        return
    metadata = getattr(state, "_metadata", {})
    missing: list[str] = []
    unexpected: list[str] = []
    errors: list[str] = []
    strict = True

    def load(part: torch.nn.Module, part_state: dict[str, Any], prefix: str) -> None:
        part_metadata = metadata.get(prefix.removesuffix("."), {})
        part._load_from_state_dict(
            part_state, prefix, part_metadata, strict, missing, unexpected, errors
        )
        # One pass over the keys sorts them by child, where torch makes a pass for each child.
        by_child: dict[str, dict[str, Any]] = {}
        for key, value in part_state.items():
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
    """Return FSDP1's flat parameters of this module. They are the ones that autograd sees."""
    return [handle.flat_param for handle in _flat_handles(module)]


def flat_shards(module: torch.nn.Module) -> list[Tensor]:
    """Return this rank's shard of each flat parameter.

    Gathered copies are freed first, so the caller may overwrite the shards.
    """
    free_gathered_copy = True
    for handle in _flat_handles(module):
        # A parameter without `_local_shard` has never been gathered.
        if handle.uses_sharded_strategy and hasattr(handle.flat_param, "_local_shard"):
            handle.reshard(free_gathered_copy)
    return [flat.data for flat in flat_parameters(module)]


def _flat_handles(module: torch.nn.Module) -> list[Any]:
    # If nobody has imported FSDP, no module can be wrapped in it.
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return []
    parts = fsdp.FullyShardedDataParallel.fsdp_modules(module)
    return [part._handle for part in parts if part._handle is not None]


# ---- single functions


def checkpoint_place(file: str, offset: int, length: int) -> object:
    """Return what torch.distributed.checkpoint's `.metadata` holds for these bytes of a file.

    The class is private, but every reader of the format unpickles it to find a value.
    """
    filesystem = importlib.import_module("torch.distributed.checkpoint.filesystem")
    return filesystem._StorageInfo(file, offset, length)


def untraced(function: Callable[P, T]) -> Callable[P, T]:
    """Keep torch.compile from tracing `function`, which would take a minute and gain nothing.

    The public `torch.compiler.disable` imports the compiler as soon as it decorates, which takes a
    second. `_disable_dynamo` does so only at the first call.
    """
    return _disable_dynamo(function)


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Do `target.copy_(source)` for each pair, in one call.

    Copying 300 gradients one by one takes twice as long. torch's optimizers use the same call.
    """
    if targets:
        torch._foreach_copy_(list(targets), list(sources))


def writes_to(tensor: Tensor) -> int:
    """Return a number that grows when something writes to the tensor, except by way of `.data`."""
    # An inference tensor has no version counter, so writes to it go unnoticed.
    return -1 if tensor.is_inference() else tensor._version


def is_within_transform() -> bool:
    """Return whether a `torch.func` transform is active. Parameters may then be its wrappers."""
    return torch._C._are_functorch_transforms_active()


@contextlib.contextmanager
def outside_of_transforms() -> Iterator[None]:
    """Suspend all active `torch.func` transforms, so that tensors made in this block are plain."""
    functorch = torch._C._functorch
    transforms = []
    try:
        while is_within_transform():
            transforms.append(functorch.pop_dynamic_layer_stack())
        yield
    finally:
        while transforms:
            functorch.push_dynamic_layer_stack(transforms.pop())


def moved_to(
    device: torch.device, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Move the tensors in a forward pass's arguments, exactly as torch's DDP does."""
    use_side_stream = False
    # Each result has one entry, for the one device, or none if there are no arguments.
    moved_args, moved_kwargs = _to_kwargs(args, kwargs, device, use_side_stream)
    return (moved_args[0], moved_kwargs[0]) if moved_args else (args, kwargs)


def cpus_near_gpus(mode: str) -> list[list[int]]:
    """Return for each visible GPU the CPUs that torchrun's `--numa-binding=mode` would choose."""
    # Older releases of torch do not have this module.
    from torch.numa import binding

    options = binding.NumaOptions(binding.AffinityMode(mode))
    near = binding._get_logical_cpus_to_bind_to
    return [
        sorted(near(gpu_index=index, numa_options=options))
        for index in range(torch.cuda.device_count())
    ]
