"""Lets a converted script keep its calls of `torch.distributed.checkpoint.save` and `load`.

torch divides a save among all ranks, so the share of a rank that is down would be missing. And a
rank that rejoins would ask rank 0 for a plan of its load, while rank 0 is training. Every rank has
the whole state. So one rank writes all of it here, and each rank reads by itself.
"""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import torch.distributed as dist

from everstep.errors import ConfigError
from everstep.replica_groups.world.functions import try_broadcast_objects
from everstep.replica_groups.world.world_group import WorldGroup
from everstep.torch_private.dcp_calls import intercept_dcp, saved_keys
from everstep.torch_private.patches import Undo

_KEYS_DIFFER = (
    "after es.init_process_group(), all ranks must pass the same keys to "
    "torch.distributed.checkpoint.save(), since a rank may be down. Collect what only one rank "
    "has, such as its loader's position, with dist.all_gather_object(), and save that list under "
    "one key. A rank that is down has another rank's value in that list"
)


def keep_checkpoints_whole() -> Undo:
    """Patch torch's `save` and `load`, and return a function that undoes the patches."""
    return intercept_dcp(save=_save, load=_load)


def _world_of(arguments: dict[str, Any]) -> WorldGroup | None:
    """Return the group of the whole job, if the call is meant to run on that."""
    group = arguments.get("process_group") or dist.group.WORLD
    return group if isinstance(group, WorldGroup) and not arguments.get("no_dist") else None


def _load(torchs_load: Callable[..., None], arguments: dict[str, Any]) -> None:
    from torch.distributed.checkpoint.format_utils import BroadcastingTorchSaveReader

    # This reader requires that only one rank reads.
    broadcasts = isinstance(arguments["storage_reader"], BroadcastingTorchSaveReader)
    if _world_of(arguments) is not None and not broadcasts:
        arguments["no_dist"] = True
    torchs_load(**arguments)


def _save(torchs_save: Callable[..., object], arguments: dict[str, Any]) -> object:
    """Let the lowest rank write. As in torch, all ranks get its metadata or its exception."""
    from torch.distributed.checkpoint.api import CheckpointException

    world = _world_of(arguments)
    if world is None:
        return torchs_save(**arguments)
    _check_same_keys(world, arguments["state_dict"])
    outcome: list[object] = [None]
    # If the writer dies, the next rank takes over.
    while True:
        writer = world.lowest_rank()
        if world.rank() == writer:
            try:
                outcome[0] = torchs_save(**arguments | {"no_dist": True})
            except CheckpointException as error:
                outcome[0] = error
        if try_broadcast_objects(world, outcome, writer):
            break
    if isinstance(outcome[0], CheckpointException):
        raise outcome[0]
    return outcome[0]


def _check_same_keys(world: WorldGroup, state: Mapping[str, Any]) -> None:
    digest = hashlib.sha256(repr(saved_keys(state)).encode()).digest()
    own = int.from_bytes(digest[:7], "big")
    lowest, negated_highest = world.minimum([own, -own])
    if lowest != -negated_highest:
        raise ConfigError(_KEYS_DIFFER)
