"""Adapts functions of torch.distributed to the default group of `es.init_process_group()`.

That group, the `world`, has all ranks of the job, even those that are down. These functions cannot
be served by a process group's methods, so they are patched until the Manager ends. No class of
torch's is replaced.

`broadcast_object_list` and `scatter_object_list` send a script's objects in several collectives,
and only the source knows their sizes. This file only chooses that source, and
replica_groups/object_collectives.py leads their calls here.
"""

import contextlib
import functools
import inspect
import secrets
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from everstep.errors import ConfigError
from everstep.replica_groups.members_group import SHARD_WITHIN_A_GROUP
from everstep.replica_groups.world.world_group import WorldGroup
from everstep.signatures import signature_of
from everstep.torch_private.c10d_functions import allow_monitored_barrier, replace_body
from everstep.torch_private.patches import Undo

_OTHER_NUMBER = (
    "init_process_group() is given {name}={given}, but that is {own} in this job. Call "
    "es.init_process_group() before the script reads RANK and WORLD_SIZE, and let `everstep run` "
    "start the processes, instead of torch.multiprocessing"
)
_SUBGROUP = (
    "after es.init_process_group(), dist.new_group() can only have all ranks, or the {} of one "
    f"replica group, since each rank holds a copy of the model. {SHARD_WITHIN_A_GROUP}"
)

_torchs_broadcast = inspect.unwrap(dist.broadcast_object_list)
_torchs_scatter = inspect.unwrap(dist.scatter_object_list)


def check_numbers(group: WorldGroup, rank: int, world_size: int) -> None:
    """Raise ConfigError if the script passes other numbers than the job's. -1 stands for none."""
    for name, given, own in ("rank", rank, group.rank()), ("world_size", world_size, group.size()):
        if given not in (-1, own):
            raise ConfigError(_OTHER_NUMBER.format(name=name, given=given, own=own))


def install(group: WorldGroup) -> Undo:
    """Make the functions use the group. Each is passed the script's arguments by their names."""
    bodies: dict[Callable[..., Any], Callable[..., Any]] = {
        dist.init_process_group: _init_again,
        dist.new_group: _new_group,
    }
    undo = contextlib.ExitStack()
    for function, body in bodies.items():
        undo.callback(replace_body(function, _called_by_name(function, body, group)))
    undo.callback(allow_monitored_barrier())
    return undo.close


def _called_by_name(
    function: Callable[..., Any], body: Callable[..., Any], world: WorldGroup
) -> Callable[..., Any]:
    signature = signature_of(function)
    return lambda *args, **kwargs: body(world, **signature.bind(*args, **kwargs).arguments)


def _init_again(world: WorldGroup, rank: int = -1, world_size: int = -1, **_: object) -> None:
    """Accept the script's old call, which may lie in a library that the user cannot edit."""
    check_numbers(world, rank, world_size)


def _new_group(
    world: WorldGroup, ranks: Sequence[int] | None = None, backend: str | None = None, **_: object
) -> object:
    """Return a process group of all ranks, or of one replica group's, as for SyncBatchNorm."""
    backend = backend or dist.get_backend()
    everybody = list(range(world.size()))
    wanted = everybody if ranks is None else sorted(ranks)
    if wanted == everybody:
        return world.duplicate(backend)
    size = world.ranks_per_group
    if not wanted or wanted[0] % size or wanted != everybody[wanted[0] : wanted[0] + size]:
        raise ConfigError(_SUBGROUP.format(size))
    if world.rank() not in wanted:
        return dist.GroupMember.NON_GROUP_MEMBER
    return world.subgroup(wanted, backend)


def broadcast_objects(
    world: WorldGroup, object_list: list[Any], src: int = 0, group_src: int = 0, **_: object
) -> None:
    """Broadcast from the source or, if that is down, from the lowest rank that is up."""
    source = src or group_src or 0
    while not try_broadcast_objects(world, object_list, source):
        source = world.stand_in_for(source)


def try_broadcast_objects(world: WorldGroup, object_list: list[Any], source: int) -> bool:
    """Fill the list with the source's objects. Return False if the source is down."""
    return _try_from(source, world, functools.partial(_torchs_broadcast, object_list, group=world))


def scatter_objects(
    world: WorldGroup,
    scatter_object_output_list: list[Any],
    scatter_object_input_list: list[Any] | None = None,
    src: int = 0,
    group_src: int = 0,
    **_: object,
) -> None:
    """Scatter from the source. If that is down, warn and abort the step."""
    source = src or group_src or 0
    lists = (scatter_object_output_list, scatter_object_input_list)
    if not _try_from(source, world, functools.partial(_torchs_scatter, *lists, group=world)):
        world.miss_scatter(source)


def _try_from(source: int, world: WorldGroup, send_from: Callable[[int], object]) -> bool:
    """Run torch's function with this source. Return False if the source is down."""
    while True:
        # A source that has rejoined must receive what it sent at the job's start, such as the name
        # of the run's directory. Its collectives before the loop return the recorded results, so it
        # detects that case by getting a different number back than it sent. It then names a
        # neighbor as the source, which makes torch's function receive. The odd shape keeps the
        # script's own broadcasts apart.
        sent = secrets.randbits(62)
        received = torch.tensor([[[sent]]], device="cpu")
        if not world.try_broadcast(received, source):
            return False
        is_recorded = world.rank() == source and int(received) != sent
        named = (source + 1) % world.size() if is_recorded else source
        # This returns False on all ranks if the sender changes between two of the function's
        # collectives, as when it dies. The call then starts over.
        if world.try_whole(functools.partial(send_from, named)):
            return True
