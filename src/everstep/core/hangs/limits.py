"""Chooses the time limits after which a rank of this node counts as hung.

There is a limit for each kind of interval: for each section, for the time between heartbeats, and
for the time outside of sections. Limits have three sources:

- A learned limit is by default five times the longest interval that a rank remembers
  (learning.py). That memory fades over time, so a single slow step is forgotten.
- A given limit comes from the user, in the agent's settings.
- A calculated limit comes from a script's own measurements, with a RankMonitorClient
  (monitor/client.py).

If there is a calculated limit, the longer of the calculated and the learned limit applies.
Otherwise the given limit applies, and without a given limit the learned one.
"""

import dataclasses
from collections.abc import Hashable, Iterable, Mapping

from everstep.core.hangs.learning import INTERVALS_MIN, LearnedLimit

# Each kind of interval has a key. The key of a section is its name, which may not begin with "<".
HEARTBEAT = "<heartbeat>"
OUTSIDE = "<outside>"


def is_section(key: str) -> bool:
    """Return whether this key is the name of a section, and not one of our own."""
    return not key.startswith("<")


@dataclasses.dataclass(frozen=True)
class Observed:
    """How many intervals of one kind came after the warm-up, and the longest recent one."""

    count: int
    longest_s: float


@dataclasses.dataclass(frozen=True, kw_only=True)
class LimitPolicy:
    """The limits that the user has given, and how the others are learned."""

    # The user's limits in seconds, by kind of interval. None means that there is no limit.
    given: Mapping[str, float | None] = dataclasses.field(default_factory=dict)
    learns: bool = True
    safety_factor: float = 5.0
    # No learned or calculated limit is shorter than this.
    floor_s: float = 10.0
    # A higher floor for mixed intervals, which are hard to predict: between heartbeats, outside of
    # sections, and in sections that are marked as mixed.
    mixed_floor_s: float = 300.0


class Limits:
    """The limits of one job on one node. `limit` is called often, and takes O(1)."""

    def __init__(self, policy: LimitPolicy) -> None:
        self._policy = policy
        self._calculated_by_rank: dict[Hashable, dict[str, float | None]] = {}
        # Each key has the longest limit that any rank has calculated for it.
        self._calculated: dict[str, float | None] = {}
        self._observed_by_rank: dict[Hashable, dict[str, Observed]] = {}
        # `_learning` has every observed key. A key also enters `_learned` once some rank has seen
        # enough intervals of that kind. Both dicts then hold the same LearnedLimit object.
        self._learning: dict[str, LearnedLimit[Hashable]] = {}
        self._learned: dict[str, LearnedLimit[Hashable]] = {}

    def limit(self, key: str, is_hard_to_predict: bool = False) -> float | None:
        """Return the limit in seconds, or None if there is none.

        With `is_hard_to_predict`, a learned limit is at least `mixed_floor_s`. The caller sets it
        in two cases: the section holds arbitrary code, or the process is still in that section's
        warm-up (learning.py). That floor does not apply if the key has a calculated limit.
        """
        policy = self._policy
        learned = self._learned.get(key)
        if key in self._calculated:
            calculated = self._calculated[key]
            if calculated is None or learned is None:
                return calculated
            # A script calculates once, from what its own rank saw, and other ranks may take longer.
            # So the calculated limit only serves as the floor of the learned one.
            return learned.seconds(policy.safety_factor, floor_s=calculated)
        if key in policy.given:
            return policy.given[key]
        if learned is None:
            return None
        if is_hard_to_predict or key in (HEARTBEAT, OUTSIDE):
            return learned.seconds(policy.safety_factor, policy.mixed_floor_s)
        return learned.seconds(policy.safety_factor, policy.floor_s)

    def is_left_to_learning(self, key: str) -> bool:
        """Return whether this limit is left to learning, since nobody gave or calculated it."""
        return key not in self._calculated and key not in self._policy.given

    def is_unlimited_on_purpose(self, key: str) -> bool:
        """Return whether the user or a script has set this limit to None."""
        return self.limit(key) is None and not self.is_left_to_learning(key)

    def shortest(self) -> float | None:
        """Return the shortest limit that is now in force."""
        keys = {*self._calculated, *self._policy.given, *self._learned}
        limits = (self.limit(key) for key in keys)
        return min((limit for limit in limits if limit is not None), default=None)

    def set_calculated(self, rank: Hashable, timeouts: Mapping[str, float | None]) -> None:
        """Take the limits that this rank's script has calculated. They hold for all ranks.

        They may be based on a single interval, so `floor_s` applies to them, too.
        """
        floor_s = self._policy.floor_s
        self._calculated_by_rank[rank] = {
            key: None if limit is None else max(floor_s, limit) for key, limit in timeouts.items()
        }
        self._combine_calculated()

    def note(self, rank: Hashable, observed: Mapping[str, Observed]) -> None:
        """Learn from the intervals that this rank's process has seen."""
        if not self._policy.learns:
            return
        before = self._observed_by_rank.get(rank, {})
        seen = dict(observed)
        # A restarted rank counts from 0 again, and its limits should not start over with it. So
        # the earlier observations of a key are merged in, until the new process has seen
        # INTERVALS_MIN intervals of that key.
        inherited = [key for key in before if key not in seen or seen[key].count < INTERVALS_MIN]
        merge(seen, [(key, before[key]) for key in inherited])
        if seen == before:
            return
        self._observed_by_rank[rank] = seen
        for key, intervals in seen.items():
            if key not in self._learning:
                self._learning[key] = LearnedLimit()
            self._learning[key].note(rank, intervals.longest_s)
            if intervals.count >= INTERVALS_MIN:
                self._learned[key] = self._learning[key]

    def forget(self, rank: Hashable) -> None:
        """Drop the calculated limits of a process that has ended, but keep its observations."""
        if self._calculated_by_rank.pop(rank, None) is not None:
            self._combine_calculated()

    def _combine_calculated(self) -> None:
        """Keep the longest calculated limit of each key. None (no limit) counts as the longest."""
        self._calculated = {}
        for timeouts in self._calculated_by_rank.values():
            for key, timeout in timeouts.items():
                before = self._calculated.get(key, 0.0)
                if timeout is None or before is None:
                    self._calculated[key] = None
                else:
                    self._calculated[key] = max(timeout, before)


def merge(into: dict[str, Observed], more: Iterable[tuple[str, Observed]]) -> None:
    """Add observations to `into`, keeping the larger count and the longer interval of each key."""
    for key, new in more:
        old = into.get(key)
        if old is None:
            into[key] = new
        else:
            into[key] = Observed(max(new.count, old.count), max(new.longest_s, old.longest_s))
