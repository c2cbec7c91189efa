"""Changes what a function of torch.distributed does.

A converted script's calls must keep working while ranks fail and rejoin, so Everstep substitutes
its own implementations.

A script may have written `from torch.distributed import new_group`, so replacing the module's
attribute would not reach it. But these functions are wrapped by torch's loggers, and the wrapper
finds the body in its closure.
"""

import functools
import inspect
import threading
from collections.abc import Callable
from types import CellType
from typing import Any

import torch.distributed as dist

from everstep.torch_private.patches import Undo, replace

# For each function whose body is replaced: the cell that holds the body, once for each caller.
_cells: dict[Callable[..., Any], list[CellType]] = {}
_lock = threading.Lock()


def replace_body(function: Callable[..., Any], body: Callable[..., Any]) -> Undo:
    """Have torch's function call `body`, under whichever name it was imported.

    Several Managers may run in one process. The original is restored when all have called the
    returned function.
    """
    original = inspect.unwrap(function)
    wrapper = inspect.unwrap(function, stop=lambda outer: vars(outer)["__wrapped__"] is original)
    with _lock:
        uses = _cells.setdefault(function, [])
        (cell,) = uses[:1] or [it for it in wrapper.__closure__ if it.cell_contents is original]
        # When the body raises, torch's logger reads its name.
        cell.cell_contents = functools.update_wrapper(functools.partial(body), original)
        uses.append(cell)

    def undo() -> None:
        with _lock:
            uses.pop()
            if not uses:
                cell.cell_contents = original

    return undo


def allow_monitored_barrier() -> Undo:
    """Make `dist.monitored_barrier` a plain barrier. The Manager notices a rank that is missing.

    torch refuses a group that is not Gloo's. The function has no wrapper, so its code is replaced,
    which also reaches a script that has imported it by name.
    """
    function = inspect.unwrap(dist.monitored_barrier)
    return replace(function, "__code__", lambda _: _plain_barrier.__code__)


def _plain_barrier(group: Any, timeout: object, wait_all_ranks: bool) -> None:  # noqa: ARG001
    # This runs with the globals and the default arguments of torch's function.
    import torch.distributed

    torch.distributed.barrier(group)
