"""Estimates the time between a job's failures, from which interval.py derives how often to save.

Each agent counts for itself. An attempt begins by merging the counts of its nodes, so a spare learns
them too.
"""

import msgspec


class Uptime(msgspec.Struct, frozen=True, array_like=True):
    """How long a job's attempts have run, and how many of them have ended unplanned."""

    running_s: float = 0.0
    failures: int = 0

    def merge(self, other: Uptime) -> Uptime:
        return Uptime(max(self.running_s, other.running_s), max(self.failures, other.failures))

    def between_failures_s(self, further_s: float = 0.0) -> float:
        """Return the estimate, once the job has run for this much longer."""
        return (self.running_s + further_s) / (self.failures + 1)


class UptimeCounter:
    """One agent's count. The time between two attempts, such as that of a repair, is left out."""

    def __init__(self) -> None:
        self._before = Uptime()
        # The running attempt is counted from this time on. It is None between attempts.
        self._since: float | None = None
        self._is_end_planned = False

    def read(self, now: float) -> Uptime:
        running_s = 0.0 if self._since is None else now - self._since
        return Uptime(self._before.running_s + running_s, self._before.failures)

    def note_training(self, merged: Uptime, now: float) -> None:
        """Note that a training begins, with the counts of all nodes."""
        self._before = merged.merge(self.read(now))
        self._since = now

    def note_planned_end(self) -> None:
        """Note that an operator has ordered the attempt's end, or that its ranks stop on request."""
        self._is_end_planned = True

    def note_end(self, now: float) -> None:
        """Note that the attempt is over. One that has begun no training is not counted."""
        if self._since is not None:
            failures = self._before.failures + (0 if self._is_end_planned else 1)
            self._before = Uptime(self.read(now).running_s, failures)
        self._since = None
        self._is_end_planned = False
