"""Learns a time limit for hangs. The agent and the lighthouse both detect hangs with such a limit.

Each process times some recurring interval, and reports the longest recent one. The limit is a
safety factor times the longest of these reports, and never less than a floor.

The table compares the two uses. A *section* is a block of the script in `with es.section()`.

                         an agent                            the lighthouse
    its code             core/hangs/limits.py                core/lighthouse/progress.py
    who reports          the ranks of its node               the members of the quorum
    the interval         a section, or between heartbeats    computing between two collectives
    who measures it      the rank, in monitor/track.py       the member, which sends it in Heartbeat
    limit learned after  16 intervals of one rank            10 steps of a member
    the factor           5, or --ft-safety-factor            10

The safety factor is an idea of NVIDIA's resiliency extension.
"""

from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

_Reporter = TypeVar("_Reporter", bound=Hashable)


class LearnedLimit(Generic[_Reporter]):
    """The time limit for one kind of interval, computed from each process's latest report."""

    def __init__(self) -> None:
        self._reports: dict[_Reporter, float] = {}
        # This is the longest of the reports, or 0 if there are none.
        self._longest_s = 0.0

    @property
    def has_reports(self) -> bool:
        return bool(self._reports)

    def seconds(self, factor: float, floor_s: float) -> float:
        """Return the limit. Without reports it is the floor."""
        return max(floor_s, factor * self._longest_s)

    def note(self, reporter: _Reporter, longest_s: float) -> None:
        """Replace the report of one process. This takes O(1) unless the longest report shrinks."""
        before = self._reports.get(reporter, 0.0)
        self._reports[reporter] = longest_s
        if longest_s >= self._longest_s:
            self._longest_s = longest_s
        elif before == self._longest_s:
            self._find_longest()

    def forget(self, reporter: _Reporter) -> None:
        if self._reports.pop(reporter, None) == self._longest_s:
            self._find_longest()

    def keep_only(self, is_kept: Callable[[_Reporter], bool]) -> None:
        self._reports = {
            reporter: report for reporter, report in self._reports.items() if is_kept(reporter)
        }
        self._find_longest()

    def _find_longest(self) -> None:
        self._longest_s = max(self._reports.values(), default=0.0)
