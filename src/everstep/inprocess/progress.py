"""The rule by which a restartable function counts as hung. interrupt.py applies it.

A function that sends heartbeats (`es.heartbeat()`) counts as hung when they stop for the hang
timeout. Any other function counts as hung when the main thread runs no Python code for that long.
A wait that a Manager imposes, as for absent groups, counts as progress.

The default timeout is learned (core/hangs/learning.py) from the *silences*: the times before a
heartbeat, without the waits that a Manager imposes. A timeout that the user gives is fixed.
"""

import time
from collections.abc import Callable

from everstep.core.hangs.learning import SAFETY_FACTOR, Peak, limit_for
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


class GrowingTimeout(float):
    """A hang timeout in seconds that is only the minimum, since long steps raise it."""


DEFAULT_HANG_TIMEOUT_S = GrowingTimeout(300.0)


class Progress:
    """The signs of life of one attempt of the function. Times are on the monotonic clock."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._attempt_began_at = 0.0
        self._last_ran_python_at = 0.0
        # When a check last found that a Manager was making this process wait.
        self._last_held_up_at = 0.0
        # The last heartbeat that a check has seen, and the longest silence since.
        self._heartbeat_at = 0.0
        self._silence_s = 0.0
        self._longest_silence = Peak()

    def note_new_attempt(self) -> None:
        self._attempt_began_at = self._last_ran_python_at = self._clock()
        # The last attempt may have ended in a hang, which must not raise the timeout.
        self._silence_s = 0.0

    def note_python_ran(self) -> None:
        """Call this in a signal's handler, which runs only when the main thread runs Python."""
        self._last_ran_python_at = self._clock()

    def last_at(self) -> float:
        """Return when the function last made progress. Call this at each check."""
        # `here` is this process's heartbeat state. It is held up while a Manager makes it wait.
        if here.is_held_up:
            self._last_held_up_at = self._clock()
        # Each heartbeat writes its time, in nanoseconds, to this word (monitor/page.py).
        heartbeat_at = here.words[W_BEAT] / 1e9
        self._measure_silence(heartbeat_at)
        sends_heartbeats = heartbeat_at > self._attempt_began_at
        own_progress_at = heartbeat_at if sends_heartbeats else self._last_ran_python_at
        return max(own_progress_at, self._last_held_up_at)

    def timeout_s(self, hang_timeout_s: float) -> float:
        """Return the timeout that applies now."""
        if not isinstance(hang_timeout_s, GrowingTimeout):
            return hang_timeout_s
        # The peak is read as of the last heartbeat, so that it does not fade during a hang.
        longest_s = self._longest_silence.seconds_at(self._heartbeat_at)
        return limit_for(longest_s, SAFETY_FACTOR, floor_s=hang_timeout_s)

    def _measure_silence(self, heartbeat_at: float) -> None:
        if heartbeat_at != self._heartbeat_at:
            self._heartbeat_at = heartbeat_at
            self._longest_silence.note(self._silence_s, heartbeat_at)
            self._silence_s = 0.0
        since = max(heartbeat_at, self._attempt_began_at, self._last_held_up_at)
        self._silence_s = max(self._silence_s, self._clock() - since)


def check_interval_s(hang_timeout_s: float | None) -> float:
    """Return how long to wait between two checks for a hang."""
    if hang_timeout_s is None:
        return CHECK_INTERVAL_MAX_S
    return min(CHECK_INTERVAL_MAX_S, hang_timeout_s / CHECKS_PER_HANG_TIMEOUT)


def allowed_stall_s(hang_timeout_s: float, stack: str) -> float:
    """Return how long a main thread with this stack may go without progress."""
    return hang_timeout_s * WAITING_FACTOR if waits_for_others(stack) else hang_timeout_s
