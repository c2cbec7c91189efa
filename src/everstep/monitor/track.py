"""Measures one kind of interval in a worker: how many there were, and the longest recent one.

The agent (`everstep run`) derives its hang timeouts from these two numbers (core/hangs/limits.py).
Times are nanoseconds of the monotonic clock.

The longest interval fades over time, so that one slow step is eventually forgotten. The first few
intervals of a process are its warm-up, and are not learned from.
"""

from collections.abc import Callable

from everstep.core.hangs.learning import INTERVALS_MIN, WARM_UP, Peak
from everstep.core.hangs.limits import Observed

# `Track.note` must be called about once in this time (60 s), even if all intervals are short. The
# longest interval fades only in those calls.
WINDOW_NS = 60_000_000_000
# A Track returns this as its threshold when it must be told of the next interval, however short.
NO_THRESHOLD = -1

# A callback that writes into the memory shared with the agent. Its arguments are the count, the
# longest interval, and whether to set the warm mark.
Publish = Callable[[int, int, bool], None]
# The *warm mark* tells the agent that this process has finished its warm-up. Once set, the mark
# stays. A count above 0 would not prove the same, since it may come from an earlier process.
_SET_WARM_MARK = True
_LEAVE_WARM_MARK_UNCHANGED = False


class Track:
    """One kind of interval, such as the time between heartbeats.

    Calling `note` for every interval would be too slow, and a short interval changes nothing. So
    `note` returns a *threshold* and a *refresh time*. Call it again only for an interval that is
    longer than the threshold, or ends after the refresh time. If the longest interval is 2 s, for
    example, the next call comes for an interval above 2 s, or after a minute. Between the calls,
    the count that the agent sees lags behind.
    """

    def __init__(self, publish: Publish) -> None:
        self._publish = publish
        # The count that `seed` has loaded from an earlier process.
        self._seeded_count = 0
        # The seeded count, plus the intervals of this process after its warm-up.
        self._count = 0
        # A Peak keeps the longest interval, in seconds, and lets it fade.
        self._peak = Peak()
        # The longest interval as it was most recently published.
        self._longest_ns = 0
        # The longest interval of the warm-up. `note` does not publish it. It serves a script that
        # calculates its own timeouts before the warm-up is over (monitor/client.py).
        self._warm_up_ns = 0

    def note(self, number: int, duration_ns: int, now: int) -> tuple[int, int]:
        """Record an interval, and return the new threshold and refresh time.

        `number` is the caller's count of its intervals, including this one. The count may jump,
        since a caller need not call `note` for a short interval.
        """
        if number <= WARM_UP:
            self._warm_up_ns = max(self._warm_up_ns, duration_ns)
            return NO_THRESHOLD, 0
        # Threads may share a Track, such as the one for the time between `es.section()` blocks.
        # Each numbers its own intervals from 1 on, and the highest number sets the count.
        self._count = max(self._count, self._seeded_count + number - WARM_UP)
        now_s = now / 1e9
        self._peak.note(duration_ns / 1e9, now_s)
        self._longest_ns = round(self._peak.seconds_at(now_s) * 1e9)
        self._publish(self._count, self._longest_ns, _SET_WARM_MARK)
        # The agent sets a timeout as soon as the count reaches INTERVALS_MIN. Until then the count
        # must not lag behind, so every interval must be noted.
        threshold_ns = self._longest_ns if self._count >= INTERVALS_MIN else NO_THRESHOLD
        return threshold_ns, now + WINDOW_NS

    def seed(self, observed: Observed) -> None:
        """Load the intervals that an earlier process measured, as if this one had measured them."""
        self._seeded_count = max(self._seeded_count, observed.count)
        self._count = max(self._count, self._seeded_count)
        self._longest_ns = max(self._longest_ns, round(observed.longest_s * 1e9))
        self._peak = Peak(self._longest_ns / 1e9)
        self._publish(self._count, self._longest_ns, _LEAVE_WARM_MARK_UNCHANGED)

    @property
    def observed(self) -> Observed:
        """The count and the longest interval. At count 0, the longest is from the warm-up."""
        return Observed(self._count, (self._longest_ns or self._warm_up_ns) / 1e9)
