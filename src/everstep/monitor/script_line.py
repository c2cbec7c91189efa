"""Finds the line of the user's script that a thread is running, for a message."""

import sys
import threading
import traceback

from everstep.core.hangs.stacks import own_line


def script_line(thread: threading.Thread | None = None) -> str:
    """Return the line as "train.py:48", or "" if there is none. The default is this thread."""
    frame = sys._getframe(1) if thread is None else sys._current_frames().get(thread.ident or 0)
    stack = () if frame is None else traceback.walk_stack(frame)
    return own_line([(it.f_code.co_filename, str(line)) for it, line in stack])
