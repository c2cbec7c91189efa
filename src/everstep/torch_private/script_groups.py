"""Reaches the process groups that the script has made itself, mostly for `es.restartable`.

A restartable function makes its own groups in each call. They are aborted and destroyed when the
call fails (inprocess/). These private names are used:

`_get_default_store`: nothing else returns the store that `init_process_group` has made.

`_world.pg_map` and `_world.pg_backend_config`: they list all of the script's process groups.
We abort them, and free them on a thread that nobody waits for.

`_world.group_count`: torch names the next group after this counter, so it must be the same on all
ranks. But torch also counts a group whose creation was interrupted, and only some ranks may have
begun that group. So we set the counter before each call of a restartable function.
"""

import threading
import weakref
from typing import Any, Protocol

import torch
import torch.distributed
from torch._C._distributed_c10d import Store


class _OwnGroup(Protocol):
    def condemn(self) -> None:
        """Reject all further results."""


_own_groups: weakref.WeakSet[_OwnGroup] = weakref.WeakSet()
_own_groups_lock = threading.Lock()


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


def condemn_with_script_groups(group: _OwnGroup) -> None:
    """Have `condemn_own_groups` reach this NCCL group of Everstep's, for as long as it exists."""
    with _own_groups_lock:
        _own_groups.add(group)


def condemn_own_groups() -> None:
    """Reject all further results of Everstep's NCCL groups. Call this before aborting the script's.

    Their aborted kernels leave garbage in the gradients, which our next kernels would reduce.
    """
    with _own_groups_lock:
        groups = list(_own_groups)
    for group in groups:
        group.condemn()


def abort_nccl_groups() -> None:
    """End all operations of the script's NCCL groups without a result. Any thread may call this."""
    for backend in _nccl_backends():
        backend.abort()


def has_nccl_failed() -> bool | None:
    """Return whether one of the script's NCCL collectives has failed, or None if torch hides it.

    torch's watchdog records the error before it aborts the collective.
    """
    try:
        return any(backend.get_error().name != "SUCCESS" for backend in _nccl_backends())
    except AttributeError, RuntimeError:
        return None


def _nccl_backends() -> list[Any]:
    configs = tuple(torch.distributed.distributed_c10d._world.pg_backend_config.items())
    # A config is a text such as "cpu:gloo,cuda:nccl".
    return [group._get_backend(torch.device("cuda")) for group, it in configs if "nccl" in it]
