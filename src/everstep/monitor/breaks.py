"""Tells whether a script has left its training loop by `break` or `return`, or by an exception.

A generator gets the same GeneratorExit after a `break` as after an exception. But the interpreter
drops it at once, so the script's frame is still at the instruction that has left the loop.
"""

import dis
import inspect
import sys
from types import FrameType

# `break` and `return` drop the loop's iterator with one of these. Neither can raise an exception.
_DROPS_ITERATOR = ("POP_TOP", "POP_ITER")
# An exit loads one of these names, and perhaps its code.
_EXITS = ("exit", "quit", "SystemExit")
_LOADS_NAME = ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_ATTR")
_LOADS_CONSTANT = ("LOAD_CONST", "LOAD_SMALL_INT")
_CALLS_OR_RAISES = ("CALL", "RAISE_VARARGS", "PUSH_NULL", "EXTENDED_ARG")


def is_left_on_purpose() -> bool:
    """Return whether the script has left its loop by `break` or `return`.

    Call this from a generator that is being closed. False means that there is no proof.
    """
    frame = _frame_of_loop()
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in _DROPS_ITERATOR


def is_left_by_exit() -> bool:
    """Return whether the loop's own body has exited with code 0, as by `sys.exit(0)`.

    Call this as `is_left_on_purpose`.
    """
    if (frame := _frame_of_loop()) is None:
        return False
    executed = [it for it in dis.get_instructions(frame.f_code) if it.offset <= frame.f_lasti]
    if executed[-1].opname not in _CALLS_OR_RAISES:
        return False
    operands = [it for it in executed if it.opname not in _CALLS_OR_RAISES]
    if operands[-1].opname in _LOADS_CONSTANT and operands[-1].argval in (0, None):
        operands.pop()
    return operands[-1].opname in _LOADS_NAME and operands[-1].argval in _EXITS


def _frame_of_loop() -> FrameType | None:
    frame: FrameType | None = sys._getframe(2)
    # Other generators may lie between the script and ours, as that of tqdm does.
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame
