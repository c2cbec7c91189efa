"""Patches `dist.all_gather_object` and torch's other object collectives to survive a failure.

The patches take effect on `manager.process_group`. Each such
collective sends the sizes first, and then the bytes. A member may die between the two, and
torch would then unpickle bytes that do not belong to their size. A process group sees only single
collectives, and cannot make its caller begin again. So the patch runs torch's function through
`try_whole`, which interrupts it and returns False if a sender changes. A gather is then repeated.
torch's own code encodes the objects, as it does under torchrun.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from everstep.replica_groups.members_group import MembersGroup
from everstep.signatures import signature_of
from everstep.torch_private.c10d_functions import replace_body
from everstep.torch_private.patches import Undo

# A library may have replaced the names in `dist` by wrappers of its own, which call these.
_GATHERS: list[Callable[..., Any]] = [c10d.all_gather_object, c10d.gather_object]
_FROM_ONE_SOURCE: list[Callable[..., Any]] = [c10d.broadcast_object_list, c10d.scatter_object_list]


def keep_object_collectives_whole() -> Undo:
    """Patch the object collectives, and return a function that undoes the patches."""
    undo = contextlib.ExitStack()
    for function in (*_GATHERS, *_FROM_ONE_SOURCE):
        undo.callback(replace_body(function, functools.partial(_run, function)))
    return undo.close


def _run(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    arguments = signature_of(function).bind(*args, **kwargs).arguments
    torchs_call = functools.partial(inspect.unwrap(function), *args, **kwargs)
    group = arguments.get("group") or dist.group.WORLD
    if not isinstance(group, MembersGroup):
        torchs_call()
    elif function in _GATHERS:
        while not group.try_whole(torchs_call):
            pass
    else:
        # Without its source the call changes nothing, and the step aborts.
        group.try_whole(torchs_call)
