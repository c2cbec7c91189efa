"""Warns of a collective on torch's default group, which is seldom the group that the script means.

Under torchrun the default group has all the job's processes, and scripts and libraries expect that.
Under `everstep run` it has only this replica group's ranks.
torch's own wrappers, such as FSDP, are meant to stay within the replica group, and get no warning.
"""

from collections.abc import Callable, Container
from types import FrameType

import torch.distributed

from everstep.torch_private.collective_hook import watch_default_group

# Collectives that these packages issue are meant for the ranks of one replica group.
_EXEMPT_PACKAGES = frozenset({"torch", "torchtitan", "everstep"})
# These modules of torch only wrap the script's own collective, to make it differentiable.
_AUTOGRAD_WRAPPERS = ("torch.distributed.nn", "torch.autograd.function")
_C10D = "torch.distributed.distributed_c10d"
# These modules lie between the script's call and its collective.
_DISTRIBUTED = (
    _C10D,
    "torch.distributed.c10d_logger",
    "everstep.replica_groups.object_collectives",
)

_WARNING_FOR_ONE_RANK = (
    "{place}: dist.{call}() on torch's default group reaches only this process, not the other "
    "replica groups. Write dist.{call}(..., group=manager.process_group), and use that group's "
    "size() and rank(). For code that you cannot change, call "
    "manager.process_group.make_default() after init_process_group() "
    "(`everstep help process-groups`)"
)
_WARNING_FOR_SEVERAL_RANKS = (
    "{place}: dist.{call}() on torch's default group reaches only the {ranks} ranks of this "
    "replica group. To reach the other groups too, follow it with dist.{call}(..., "
    "group=manager.process_group). If it is meant for this group alone, pass "
    "group=dist.group.WORLD to silence this warning (`everstep help process-groups`)"
)
# For a script that has made the default group by hand, from the processes of several groups.
_WARNING_FOR_SEVERAL_GROUPS = (
    "{place}: dist.{call}() on torch's default group spans several replica groups, so it fails or "
    "hangs once one of them is lost. group=manager.process_group survives that, and spans one rank "
    "of each replica group (`everstep help process-groups`). If you mean the default group, pass "
    "group=dist.group.WORLD to silence this warning"
)


class DefaultGroupWatch:
    """Warns of the first such collective, and then stops watching."""

    def __init__(
        self,
        ranks: int,
        has_other_groups: Callable[[], bool],
        warn: Callable[[str], None],
        exempt: Container[str],
    ) -> None:
        """`ranks` is the size of this replica group. The packages in `exempt` get no warning."""
        self._exempt = exempt
        self._group_size = ranks
        self._has_other_groups = has_other_groups
        self._warn = warn
        # Call this to stop watching. It does nothing before `start`.
        self.stop: Callable[[], None] = lambda: None

    def start(self) -> None:
        self.stop = watch_default_group(self._note_collective)

    def _note_collective(self, frame: FrameType, *, is_named: bool) -> None:
        """Warn if the collective running in `frame` was probably meant for the whole job.

        `is_named` is True if the caller has passed the default group explicitly.
        """
        default_group_size = torch.distributed.get_world_size()
        # An explicit default group is taken as intended, unless it has only one rank. In that case
        # the caller is probably a library that passes the default group to mean all processes.
        if is_named and max(default_group_size, self._group_size) > 1:
            return
        call = frame.f_code.co_name
        # Walk up the stack, out of torch's own functions, to the code that wants the collective.
        torchs_own = _DISTRIBUTED + _AUTOGRAD_WRAPPERS
        while frame.f_back is not None and _module_of(frame).startswith(torchs_own):
            if _module_of(frame) == _C10D:
                # The outermost function is the one that the script has called.
                call = frame.f_code.co_name
            frame = frame.f_back
        package, _, _ = _module_of(frame).partition(".")
        is_exempt = package in _EXEMPT_PACKAGES or package in self._exempt
        # Functions such as `destroy_process_group` use the default group, but are not collectives.
        if is_exempt or call.endswith("process_group") or not self._has_other_groups():
            return
        self.stop()
        place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        if default_group_size > self._group_size:
            text = _WARNING_FOR_SEVERAL_GROUPS
        elif self._group_size > 1:
            text = _WARNING_FOR_SEVERAL_RANKS
        else:
            text = _WARNING_FOR_ONE_RANK
        self._warn(text.format(place=place, call=call, ranks=self._group_size))


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))
