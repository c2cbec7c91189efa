"""Reads the stack of the main thread, on which a restartable function runs.

interrupt.py uses it to say where the function hangs, and to see whether it may be interrupted now.
"""

import sys
import threading
import traceback
from types import CodeType, FrameType
from typing import NamedTuple

from everstep.core.hangs.stacks import own_line


class Position(NamedTuple):
    """The place in the code where the main thread is."""

    # The thread's whole stack, in faulthandler's format.
    stack: str
    # The innermost line outside of libraries, worded for a message: " at train.py:48". It is "" if
    # the whole stack is in libraries.
    at_line: str


class StackEntry(NamedTuple):
    """One call on the stack. Unlike a frame, it keeps no local variables alive."""

    file: str
    line: str
    function: str


def main_frame() -> FrameType | None:
    """Return the main thread's innermost frame. Any thread may call this."""
    return sys._current_frames().get(threading.main_thread().ident or 0)


def main_stack() -> list[StackEntry]:
    """Return the main thread's calls, innermost first. Any thread may call this."""
    frame = main_frame()
    stack = () if frame is None else traceback.walk_stack(frame)
    return [StackEntry(it.f_code.co_filename, str(line), it.f_code.co_name) for it, line in stack]


def position_of(calls: list[StackEntry]) -> Position:
    where = own_line([(file, line) for file, line, _ in calls])
    stack = "\n".join(f'  File "{file}", line {line} in {name}' for file, line, name in calls)
    return Position(stack, f" at {where}" if where else "")


def is_importing(below: CodeType) -> bool:
    """Return whether the calling thread is in the middle of an import.

    The argument `below` is the code of a function on the stack. Only an import that began inside
    that function counts.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not below:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            return True
        frame = frame.f_back
    return False
