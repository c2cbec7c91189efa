"""Adds the script's current line and its final step to heartbeats, for the status display."""

import sys
import threading

import msgspec

from everstep.core.hangs.stacks import own_line
from everstep.core.messages import SCRIPT_ACTIVITIES, Heartbeat

# The line is only looked up once the script has been in one activity for this long, so that
# ordinary steps pay nothing.
PLACE_AFTER_S = 2.0


def with_whereabouts(beat: Heartbeat, final_step: int) -> Heartbeat:
    """Return the heartbeat with the script's line and `final_step`. Any thread may call this.

    `final_step` is the step at which the training is to end, or 0 if that is not known.
    """
    is_lingering = beat.activity in SCRIPT_ACTIVITIES and beat.activity_s >= PLACE_AFTER_S
    return msgspec.structs.replace(
        beat, last_step=final_step, place=_script_line() if is_lingering else ""
    )


def _script_line() -> str:
    """Return the line of the script that the main thread is running, as "train.py:48", or ""."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    places = []
    while frame is not None:
        places.append((frame.f_code.co_filename, str(frame.f_lineno)))
        frame = frame.f_back
    return own_line(places)
