"""Learns a time limit for hangs from the durations seen so far.

A process times some recurring interval, skips the first few, and remembers the longest recent one.
The limit is a safety factor times the longest interval of any process, but at least a floor.

Four detectors use such a limit, and each sees a different part of a script. The last is in
core/lighthouse/.

    the detector            the interval                         factor
    hangs/limits.py         a section, or between heartbeats     5, or --ft-safety-factor
    hangs/stalls.py         between two steps of an optimizer    5, or --ft-safety-factor
    inprocess/progress.py   between two heartbeats of a call     5
    state/progress.py       computing between two collectives    10

For the first three, the longest interval fades with time (`Peak`). For the last,
each member measures its own intervals, and forgets a little with each one (member/stopwatch.py).

The safety factor is an idea of NVIDIA's resiliency extension.
"""

from collections.abc import Callable, Hashable

SAFETY_FACTOR = 5.0
# Learning skips a process's first intervals of each kind. They include compilation, the filling of
# caches and the first allocations.
WARM_UP = 3
# A limit is learned once one rank has seen this many intervals after its warm-up.
INTERVALS_MIN = 16
# The half-life of a remembered interval, as a multiple of the interval's length. Suppose a
# validation takes 10 s. Its half-life is 1000 s, so 2.5 s of it are still remembered after 2000 s.
# The limit is then 5 * 2.5 s = 12.5 s, and a validation that recurs by then stays within it.
HALF_LIFE_FACTOR = 100.0


def limit_for(longest_s: float, factor: float, floor_s: float) -> float:
    """Return the time limit for intervals of which the longest recent one took `longest_s`."""
    return max(floor_s, factor * longest_s)


def decayed(longest_s: float, after_s: float) -> float:
    """Return the remembered interval `longest_s` after it has decayed for `after_s` seconds."""
    if longest_s <= 0.0:
        return 0.0
    half_lives = max(after_s / (HALF_LIFE_FACTOR * longest_s), 0.0)
    return float(longest_s * 0.5**half_lives)


class Peak:
    """The longest recent interval. It fades, so that one slow step does not count for good."""

    def __init__(self, length_s: float = 0.0) -> None:
        self._length_s = length_s
        # When the interval began to fade. This is None, and nothing fades, until the first `note`.
        self._since: float | None = None

    def seconds_at(self, now: float) -> float:
        """Return how much of the interval is still remembered."""
        age_s = 0.0 if self._since is None else now - self._since
        return decayed(self._length_s, age_s)

    def note(self, length_s: float, now: float) -> None:
        """Record an interval that has just ended."""
        if length_s >= self.seconds_at(now):
            self._length_s = length_s
            self._since = now
        elif self._since is None:
            self._since = now


class LearnedLimit[Reporter: Hashable]:
    """The time limit for one kind of interval, computed from each process's latest report."""

    def __init__(self) -> None:
        self._reports: dict[Reporter, float] = {}
        # This is the longest of the reports, or 0 if there are none.
        self._longest_s = 0.0

    @property
    def has_reports(self) -> bool:
        return bool(self._reports)

    def seconds(self, factor: float, floor_s: float) -> float:
        """Return the limit. Without reports it is the floor."""
        return limit_for(self._longest_s, factor, floor_s)

    def note(self, reporter: Reporter, longest_s: float) -> None:
        """Replace the report of one process. This takes O(1) unless the longest report shrinks."""
        before = self._reports.get(reporter, 0.0)
        self._reports[reporter] = longest_s
        if longest_s >= self._longest_s:
            self._longest_s = longest_s
        elif before == self._longest_s:
            self._find_longest()

    def forget(self, reporter: Reporter) -> None:
        if self._reports.pop(reporter, None) == self._longest_s:
            self._find_longest()

    def keep_only(self, is_kept: Callable[[Reporter], bool]) -> None:
        self._reports = {
            reporter: report for reporter, report in self._reports.items() if is_kept(reporter)
        }
        self._find_longest()

    def _find_longest(self) -> None:
        self._longest_s = max(self._reports.values(), default=0.0)
