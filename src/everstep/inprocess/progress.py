"""The rule by which a restartable function counts as hung. interrupt.py applies it.

A function that sends heartbeats (`es.heartbeat()`) counts as hung when they stop for the hang
timeout. Any other function counts as hung when the main thread runs no Python code for that long.
A wait that a Manager imposes, as for absent groups, counts as progress.
"""

import time

from everstep.core.hangs.stacks import waits_for_others
from everstep.monitor.beats import here
from everstep.monitor.page import W_BEAT

# A thread checks for a hang at regular intervals.
CHECKS_PER_HANG_TIMEOUT = 20
# The thread also looks whether the agent has reported a hang. This limit makes it notice such a
# report soon, even if the hang timeout is long.
CHECK_INTERVAL_MAX_S = 1.0
# A rank that waits in a collective gets this multiple of the hang timeout. That way the rank that
# holds up the collective times out first, and is reported as the one that hangs.
WAITING_FACTOR = 1.15


class Progress:
    """The signs of life of one call of the function. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self._call_began_at = 0.0
        self._last_ran_python_at = 0.0
        self._last_held_up_at = 0.0

    def note_new_call(self) -> None:
        self._call_began_at = self._last_ran_python_at = time.monotonic()

    def note_python_ran(self) -> None:
        """Call this in a signal's handler, which runs only when the main thread runs Python."""
        self._last_ran_python_at = time.monotonic()

    def last_at(self) -> float:
        """Return when the function last made progress. Call this at each check."""
        if here.is_held_up:
            self._last_held_up_at = time.monotonic()
        # Each heartbeat writes its time, in nanoseconds, to this word (monitor/page.py).
        heartbeat_at = here.words[W_BEAT] / 1e9
        sends_heartbeats = heartbeat_at > self._call_began_at
        own_progress_at = heartbeat_at if sends_heartbeats else self._last_ran_python_at
        return max(own_progress_at, self._last_held_up_at)


def check_interval_s(hang_timeout_s: float | None) -> float:
    """Return how long to wait between two checks for a hang."""
    if hang_timeout_s is None:
        return CHECK_INTERVAL_MAX_S
    return min(CHECK_INTERVAL_MAX_S, hang_timeout_s / CHECKS_PER_HANG_TIMEOUT)


def allowed_stall_s(hang_timeout_s: float, stack: str) -> float:
    """Return how long a main thread with this stack may go without progress."""
    return hang_timeout_s * WAITING_FACTOR if waits_for_others(stack) else hang_timeout_s
