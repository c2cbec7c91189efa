"""Enters a process group of Everstep's in torch's tables, so that torch's collectives accept it.

replica_groups/members_group.py does this for `manager.process_group`, whose ranks are the members of the
job. Unlike the ranks of torch's own groups, those come and go. These private names are used:

`_register_process_group`: functional collectives look a group up by its name.

`_world.pg_group_ranks`: `broadcast` and `get_rank` translate ranks with this table.

`_world.default_pg`, `pg_map`, `pg_names`, `pg_backend_config` and `pg_to_tag` make our group the
default group. The public way, `init_process_group`, needs a backend and a fixed number of ranks.

`_get_default_group` is replaced while the Manager runs: `get_rank(group)` always calls it, and so
would raise in a script that has no default group.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

import torch
import torch.distributed
from torch._C import _distributed_c10d as _c10d

from everstep.errors import ConfigError
from everstep.torch_private.patches import Undo, replace

_BACKEND = "everstep"


def name_of_reduction(options: Any) -> str:
    """Return what torch's options of a reduction ask for: "sum", "avg", "min" or "max".

    Raise ConfigError for any other operation.
    """
    reduce_op = options.reduceOp if hasattr(options, "reduceOp") else options
    for name in ("sum", "avg", "min", "max"):
        if reduce_op == getattr(_c10d.ReduceOp, name.upper()):
            return name
    raise ConfigError(
        f"ReduceOp.{getattr(reduce_op, 'op', reduce_op).name} is not supported: this process group "
        "reduces with SUM, AVG, MIN or MAX only. Gather the values, and combine them on each rank"
    )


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


def refuse_async_save() -> None:
    """Raise ConfigError if `dcp.async_save` asks for the devices. Call this in `_device_types`.

    That function would make collectives from another thread or process. Its query for the devices
    is the only call that reaches the group before it starts, and a later error would stay in its
    Future.
    """
    caller = sys._getframe(2)
    function = f"{caller.f_globals.get('__name__')}.{caller.f_code.co_name}"
    if function == "torch.distributed.checkpoint.state_dict_saver.async_save":
        raise ConfigError(
            "dcp.async_save() is not supported on a process group that spans replica groups: "
            "call dcp.save(), or use es.Checkpointer, which saves in the background"
        )


def register_group(group: torch.distributed.ProcessGroup, name: str) -> None:
    """Let functional collectives find the group by `name`, and `broadcast` find its ranks.

    `name` must be what the group's `getGroupName` returns. torch holds on to the group for as long
    as the process lives.
    """
    _c10d._register_process_group(name, group)  # type: ignore[arg-type]  # a name is text
    world = torch.distributed.distributed_c10d._world
    world.pg_group_ranks[group] = _MemberRankTable(group)  # type: ignore[assignment]


def allow_get_rank() -> Undo:
    """Let `get_rank` take a registered group, also in a script that has no default group."""
    if torch.distributed.is_initialized():
        return lambda: None
    return replace(torch.distributed.distributed_c10d, "_get_default_group", _or_members_group)


def _describe_group(group: torch.distributed.ProcessGroup) -> Undo:
    """Let `destroy_process_group`, `get_backend` and the profiler find a registered group."""
    world = torch.distributed.distributed_c10d._world
    tables_and_entries: list[tuple[Any, object]] = [
        (world.pg_map, (_BACKEND, _c10d.HashStore())),
        (world.pg_names, group.group_name),
        (world.pg_backend_config, _BACKEND),
        (world.pg_to_tag, f"ptd:{group.group_name}"),
    ]
    for table, entry in tables_and_entries:
        table[group] = entry

    def undo() -> None:
        for table, _ in tables_and_entries:
            table.pop(group, None)

    return undo


def make_default_group(group: torch.distributed.ProcessGroup) -> Undo:
    """Make a registered group torch's default group. Return a function that undoes this."""
    world = torch.distributed.distributed_c10d._world
    before = world.default_pg
    forget = _describe_group(group)
    world.default_pg = group

    def undo() -> None:
        forget()
        if world.default_pg is group:
            world.default_pg = before

    return undo


def _or_members_group(get_default_group: Callable[[], object]) -> Callable[[], object]:
    """Wrap torch's `_get_default_group`.

    If there is no default group and the caller is `get_rank(group)` with a group from
    `register_group`, the wrapper returns that group.
    """

    def default_or_members_group() -> object:
        caller = sys._getframe(1)
        if not torch.distributed.is_initialized() and _is_get_rank(caller):
            group = caller.f_locals["group"]
            ranks: object = torch.distributed.distributed_c10d._world.pg_group_ranks.get(group)
            if isinstance(ranks, _MemberRankTable):
                return group
        return get_default_group()

    return default_or_members_group
