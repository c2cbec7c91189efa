"""Changes what a function of torch.distributed does.

The object collectives must keep working while groups fail and rejoin, so Everstep substitutes its
own implementations.

A script may have written `from torch.distributed import gather_object`, so replacing the module's
attribute would not reach it. But these functions are wrapped by torch's loggers, and the wrapper
finds the body in its closure.
"""

import functools
import inspect
import threading
from collections.abc import Callable
from types import CellType
from typing import Any

from everstep.torch_private.patches import Undo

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
