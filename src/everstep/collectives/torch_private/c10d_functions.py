"""Changes what a function of torch.distributed does.

A script may have written `from torch.distributed import new_group`, so replacing the module's
attribute would not reach it. But these functions are wrapped by torch's loggers, and the wrapper
finds the body in its closure.
"""

import inspect
from collections.abc import Callable
from typing import Any

from everstep.collectives.torch_private.patches import Undo


def replace_body(function: Callable[..., Any], body: Callable[..., Any]) -> Undo:
    """Have torch's function call `body`, under whichever name it was imported."""
    original = inspect.unwrap(function)
    wrapper = inspect.unwrap(function, stop=lambda outer: vars(outer)["__wrapped__"] is original)
    (cell,) = (cell for cell in wrapper.__closure__ if cell.cell_contents is original)
    cell.cell_contents = body

    def undo() -> None:
        cell.cell_contents = original

    return undo
