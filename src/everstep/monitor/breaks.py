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


def is_left_on_purpose() -> bool:
    """Return whether the script has left its loop by `break` or `return`.

    Call this from a generator that is being closed. False means that there is no proof.
    """
    frame: FrameType | None = sys._getframe(1)
    # Other generators may lie between the script and ours, as that of tqdm does.
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in _DROPS_ITERATOR
