"""Finds the line of the user's script that a thread is running, for a message."""

import sys
import threading

from everstep.core.hangs.stacks import own_line


def script_line(thread: threading.Thread | None = None) -> str:
    """Return the line as "train.py:48", or "" if there is none. The default is this thread."""
    frame = sys._getframe(1) if thread is None else sys._current_frames().get(thread.ident or 0)
    places = []
    while frame is not None:
        places.append((frame.f_code.co_filename, str(frame.f_lineno)))
        frame = frame.f_back
    return own_line(places)
