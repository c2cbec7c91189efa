"""Makes torch's Gloo and NCCL groups directly, one for each quorum, and their operations' options.

A *group* here is a communicator between the members of a quorum, not a replica group. The
groups of replica_groups/collectives/ are built with these functions. Each section begins with the
private names that it uses, and says why the public ones do not serve.
"""

import ctypes
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Protocol, cast

import torch
import torch.distributed
from torch import Tensor
from torch._C import _distributed_c10d as _c10d
from torch._C._distributed_c10d import Store as Store

_POLL_INTERVAL_S = 0.001


class Member(Protocol):
    """This process's place in a group, and the timeout of the group's operations."""

    @property
    def rank(self) -> int: ...

    @property
    def size(self) -> int: ...

    @property
    def timeout_s(self) -> float: ...


class TorchWork(Protocol):
    """An operation that is under way on a thread of torch's backend."""

    def wait(self, timeout: timedelta = ...) -> bool: ...

    def is_completed(self) -> bool: ...


# ---- a Gloo group for one quorum
#
# `ProcessGroupGloo` with its `_Options`, `_devices`, `_threads` and `_timeout`: the public
# `init_process_group` makes one group per process and never replaces it. We need a new group for
# each quorum, at any time, and on an address of our choice.
#
# A subclass of `Store`: Gloo asks a store where the other ranks listen. torch's TCPStore can
# stall on DNS lookups (see store.py). So the members exchange their addresses without it, and our
# subclass hands the addresses to Gloo.
#
# The keys of Gloo's store: a lazy group reads its store later, on its own threads, which must not
# depend on Python. So it gets a HashStore, and we put the addresses under the keys that it expects.


class TorchGloo(Protocol):
    """The methods that we call on torch's ProcessGroupGloo."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> TorchWork: ...

    def broadcast(self, tensors: list[Tensor], opts: object) -> TorchWork: ...


def gloo_device(host: str, *, is_lazy: bool = False) -> object:
    """Return a Gloo device that listens on a free port of `host`.

    A *lazy* device connects to a peer within the first operation that needs that peer. The caller
    must know when that is, so TORCH_GLOO_LAZY_INIT has no effect here.
    """
    return torch.distributed.ProcessGroupGloo.create_device(hostname=host, lazy_init=is_lazy)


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
    me: Member, threads: int, device: object, all_gather: Callable[[bytes], list[bytes]]
) -> TorchGloo:
    """Connect to every other rank now, and return the group.

    This blocks without the GIL, and raises RuntimeError if it fails. `threads` is the number of
    threads for the group's operations. `all_gather` takes the value that Gloo publishes for this
    rank, and returns every rank's. An exception from `all_gather` propagates.
    """
    return _new_gloo(me, threads, device, _AllGatherStore(all_gather))


def lazy_gloo(
    me: Member, threads: int, device: object, all_gather: Callable[[bytes], list[bytes]]
) -> TorchGloo:
    """Do as `connect_gloo` for a lazy device. The group knows every rank, and connects to none."""
    store = _c10d.HashStore()
    gloo = _new_gloo(me, threads, device, store)
    # A key is a prefix and the rank.
    (own_key,) = store.list_keys()
    prefix = own_key.removesuffix(str(me.rank))
    for rank, value in enumerate(all_gather(store.get(own_key))):
        store.set(f"{prefix}{rank}", value)  # type: ignore[arg-type]  # bytes are taken as they are
    return gloo


def _new_gloo(me: Member, threads: int, device: object, store: Store) -> TorchGloo:
    gloo = torch.distributed.ProcessGroupGloo
    options = gloo._Options()  # type: ignore[attr-defined]  # the stub calls it Options
    options._devices = [device]
    options._timeout = timedelta(seconds=me.timeout_s)
    options._threads = threads
    return cast(TorchGloo, gloo(store, me.rank, me.size, options))


# ---- an NCCL group for one quorum
#
# `ProcessGroupNCCL2`, its `Options` with `config`, `group_name`, `lazy_init` and `_timeout`, and the
# methods `eager_connect_single_device`, `get_error` and `abort`: the reason is the same as for Gloo.
#
# The store key of the communicator's id: torch writes the id to the store on rank 0, and reads it
# from the store on the other ranks. It expects one shared store, but here each rank has a local
# one. So we copy the id from rank 0's store to the others, and must know its key.


class TorchNccl(Protocol):
    """The methods that we call on torch's ProcessGroupNCCL2. Each call releases the GIL."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> TorchWork: ...

    def eager_connect_single_device(self, device: torch.device) -> None: ...

    def get_error(self) -> Any: ...

    def abort(self) -> None: ...


_NCCL_GROUP = "everstep"
_NCCL_ID_KEY = f"{_NCCL_GROUP}/nccl_storekey_0"


def new_nccl(rank: int, size: int, timeout_s: float) -> tuple[TorchNccl, Store]:
    """Return a group that is connected to nobody yet, and the store that it alone uses.

    On rank 0, `eager_connect_single_device` makes the communicator's id and puts it into the store
    (see `wait_for_nccl_id`). On the other ranks it reads the id from the store (see `put_nccl_id`).

    The store is torch's HashStore, which needs neither a socket nor Python. That matters because
    torch's own threads keep using the store, even while the interpreter shuts down.
    """
    group_class = _c10d.ProcessGroupNCCL2
    options = group_class.Options()
    options.group_name = _NCCL_GROUP  # type: ignore[assignment]  # a name is text
    # Without `lazy_init`, torch connects in the constructor. That is too early, since the members
    # have not exchanged the id yet.
    options.lazy_init = True
    # A blocking communicator would wait within NCCL for every peer, alive or not. With a
    # non-blocking one, the call that connects returns at once or has a timeout.
    options.config.blocking = 0
    # Our own timeout (nccl_group.py) must expire first. At its timeout, torch would report the
    # operations as failed, but would not abort them.
    options._timeout = timedelta(seconds=2 * timeout_s)
    store = _c10d.HashStore()
    return cast(TorchNccl, group_class(store, rank, size, options)), store


def has_nccl_error(nccl: TorchNccl) -> bool:
    """Return whether torch's watchdog has seen an error of NCCL's.

    An operation's `is_completed` would show that too. But it asks CUDA while it holds the GIL.
    """
    return bool(nccl.get_error().name != "SUCCESS")


def wait_for_nccl_id(store: Store, cancelled: threading.Event) -> bytes | None:
    """Wait until rank 0 has made the id, and return it. Return None if `cancelled` is set first."""
    while not cancelled.wait(_POLL_INTERVAL_S):
        if store.check([_NCCL_ID_KEY]):
            return bytes(store.get(_NCCL_ID_KEY))
    return None


def put_nccl_id(store: Store, nccl_id: bytes) -> None:
    # The stub asks for str, but bytes are taken as they are.
    store.set(_NCCL_ID_KEY, nccl_id)  # type: ignore[arg-type]


# ---- operations of such groups, and their end
#
# `AllreduceOptions` and the backend's `allreduce([tensor], options)`: the public `all_reduce` wants
# a registered group, and costs several times as much per call.
#
# `BroadcastOptions` and `broadcast([tensor], options)`: the public `broadcast` wants a registered
# group, too. In a group of two members, we also use a broadcast as a send.


def allreduce_options(name: str) -> object:
    """Return torch's options for an allreduce with the operation of this name, such as "SUM".

    Reuse the result, since creating the options costs more than issuing the operation.
    """
    options = _c10d.AllreduceOptions()
    options.reduceOp = _c10d.ReduceOp(getattr(_c10d.ReduceOp, name))
    return options


def averaging_scatter_options() -> object:
    """Return torch's options for a reduce-scatter that averages."""
    options = _c10d.ReduceScatterOptions()
    options.reduceOp = _c10d.ReduceOp(_c10d.ReduceOp.AVG)
    return options


def broadcast_options(root: int) -> object:
    """Return torch's options for a broadcast from rank `root`."""
    options = _c10d.BroadcastOptions()
    options.rootRank = root
    return options


def all_to_all(
    group: Any,
    received: Tensor,
    sent: Tensor,
    received_lengths: Sequence[int] = (),
    sent_lengths: Sequence[int] = (),
) -> TorchWork:
    """Start an all-to-all on torch's Gloo or NCCL group. Without lengths, the parts are equal."""
    work: TorchWork = group.all_to_all_single(
        received, sent, received_lengths, sent_lengths, _c10d.AllToAllOptions()
    )
    return work


def start_shift(
    gloo: TorchGloo, me: Member, distance: int, sent: Tensor, received: Tensor
) -> TorchWork:
    """Send to the rank that is `distance` ahead, and receive from the one that far behind.

    Gloo's own `send` and `recv` cannot be waited for in slices, so this is an all-to-all.
    """
    size = me.size
    sent_lengths = [0] * size
    sent_lengths[(me.rank + distance) % size] = len(sent)
    received_lengths = [0] * size
    received_lengths[(me.rank - distance) % size] = len(received)
    return all_to_all(gloo, received, sent, received_lengths, sent_lengths)


def leak_group(group: TorchGloo | TorchNccl) -> None:
    """Keep the group from being freed, even when the interpreter ends.

    Freeing the group joins its threads, and would block if one of them is stuck.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))


def undo_leak(group: TorchGloo) -> None:
    """Undo `leak_group`."""
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(group))
