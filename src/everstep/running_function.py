"""Gives the rest of a worker access to the `es.restartable` function that is running, if any.

When that function fails, the process calls it again instead of exiting. So a Manager or a
MemoryCheckpointer registers its cleanup here, and a stuck worker fails the function.
"""

from collections.abc import Callable
from typing import Protocol


class RunningFunction(Protocol):
    """Ends the running restartable function early. inprocess/interrupt.py implements it."""

    early_end_callbacks: list[Callable[[BaseException], object]]

    def fail(self, why: str) -> bool: ...


# This has one item while a restartable function is in use, and else none.
RUNNING: list[RunningFunction] = []


def fail_function(why: str) -> bool:
    """End this process's restartable function, so that it is called again.

    Return False if none is running. Any thread may call this.
    """
    return any(function.fail(why) for function in RUNNING)


def at_early_end(end: Callable[[BaseException], object]) -> None:
    """Have `end` called if the running restartable function ends without a result.

    Only the main thread may call this.
    """
    for function in RUNNING:
        function.early_end_callbacks.append(end)
