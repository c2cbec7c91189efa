"""Reports each collective that the script runs on torch's default group.

replica_groups/engine/checks/default_group.py watches them, to warn about the script. torch has no
hook for collectives on the CPU. But every collective calls the private `_rank_not_in_group`. So
that function is replaced for as long as somebody watches, and serves as the hook.
"""

import contextlib
import sys
from types import FrameType
from typing import Protocol

import torch
import torch.distributed

from everstep.torch_private.patches import Undo, replace


class CollectiveWatcher(Protocol):
    def __call__(self, frame: FrameType, *, is_named: bool) -> None: ...


_original_rank_not_in_group = torch.distributed.distributed_c10d._rank_not_in_group
_watchers: list[CollectiveWatcher] = []
# The names of torch's collectives begin with one of these.
_COLLECTIVES = ("all_", "barrier", "broadcast", "gather", "monitored_barrier", "reduce", "scatter")


def watch_default_group(watcher: CollectiveWatcher) -> Undo:
    """Call `watcher` before each collective on the default group. Return a function to stop this.

    `watcher` gets the frame of torch's collective. `is_named` says whether the collective's caller
    passed the default group explicitly, instead of None.
    """
    c10d = torch.distributed.distributed_c10d
    undo = replace(c10d, "_rank_not_in_group", lambda _: _watched_rank_not_in_group)

    def stop() -> None:
        # Only the first call counts, whichever thread makes it.
        with contextlib.suppress(ValueError):
            _watchers.remove(watcher)
            undo()

    _watchers.append(watcher)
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
            # A body of ours may stand between the two (c10d_functions.py).
            while caller and caller.f_globals is not vars(torch.distributed.c10d_logger):
                caller = caller.f_back
            if caller is not None:
                arguments = [*caller.f_locals["args"], *caller.f_locals["kwargs"].values()]
            is_named = any(argument is world for argument in arguments)
            for watcher in tuple(_watchers):
                watcher(frame, is_named=is_named)
    return _original_rank_not_in_group(group)
