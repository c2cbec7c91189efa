"""How long a rank may take. A limit is configured, calculated by its client, or learned from the ranks of its node.

A learned limit is a safety factor times the longest recent interval of any rank. An interval's weight halves after a
hundred times its own length. So a phase that takes half a percent of a job's time always stays within its limit, and a
single slow step is forgotten. The safety factor is from NVIDIA's resiliency extension, the forgetting is ours.
"""

import dataclasses
from collections.abc import Iterable, Mapping

HEARTBEAT = "<heartbeat>"  # keys beside the sections' names, which may not begin with <
OUTSIDE = "<outside>"  # of every section

WARM_UP = 3  # first intervals of each kind in a process: compilation, caches, first allocations
ENOUGH = 16  # intervals after them, on one rank, before a limit is learned without a call
HALF_LIFE = 100.0  # times its own length


@dataclasses.dataclass(frozen=True)
class Observed:
    """How many intervals came after the warm-up, and the longest recent one."""

    count: int
    longest_s: float


@dataclasses.dataclass(frozen=True, kw_only=True)
class LimitPolicy:
    """The configured limits, and how others are learned. `given` wins over what is learned; None means no limit.

    `mixed_floor_s` is the lowest learned limit where anything may happen: between heartbeats, outside of sections, and
    in sections that say so.
    """

    given: Mapping[str, float | None] = dataclasses.field(default_factory=dict)
    learns: bool = True
    safety_factor: float = 5.0
    floor_s: float = 10.0
    mixed_floor_s: float = 300.0


class Limits:
    """The limits of one job on one node. `limit` is called often: O(1) after `note`."""

    def __init__(self, policy: LimitPolicy) -> None:
        self._policy = policy
        self._set: dict[str, float | None] = {}
        self._of: dict[object, dict[str, float | None]] = {}
        self._seen: dict[object, dict[str, Observed]] = {}
        self._longest: dict[str, float] = {}  # of keys that are learned

    def limit(self, key: str, is_mixed: bool = False) -> float | None:
        """`is_mixed`: anything may happen in it, or it is one of the first of its process."""
        longest = self._longest.get(key)
        if (calculated := self._set.get(key)) is not None and longest is not None:
            # ranks of other nodes may take longer
            return max(calculated, self._policy.safety_factor * longest)
        if key in self._set:
            return calculated
        if key in self._policy.given:
            return self._policy.given[key]
        if key not in self._longest:
            return None
        is_mixed = is_mixed or key in (HEARTBEAT, OUTSIDE)
        floor = self._policy.mixed_floor_s if is_mixed else self._policy.floor_s
        return max(floor, self._policy.safety_factor * self._longest[key])

    def is_learned(self, key: str) -> bool:
        """It is learned, or will be: nobody configured or calculated it."""
        return key not in self._set and key not in self._policy.given

    def is_unlimited_on_purpose(self, key: str) -> bool:
        return self.limit(key) is None and not self.is_learned(key)

    def shortest(self) -> float | None:
        """The shortest limit that anything could have that begins now."""
        keys = {**self._set, **self._policy.given, **self._longest}
        return min((limit for key in keys if (limit := self.limit(key)) is not None), default=None)

    def set_by(self, rank: object, timeouts: Mapping[str, float | None]) -> None:
        """Limits that this rank's client calculated, for all ranks. Of several the longest counts; None is longest.

        They may rest on a single interval, so the lowest learned limit applies to them, too.
        """
        floor_s = self._policy.floor_s
        self._of[rank] = {
            key: limit if limit is None else max(floor_s, limit) for key, limit in timeouts.items()
        }
        self._combine()

    def note(self, rank: object, observed: Mapping[str, Observed]) -> None:
        """Until a new process has seen ENOUGH of a kind, what the rank's last one saw counts too."""
        seen, before = dict(observed), self._seen.get(rank, {})
        merge(
            seen,
            [
                (key, one)
                for key, one in before.items()
                if key not in seen or seen[key].count < ENOUGH
            ],
        )
        if seen != before and self._policy.learns:
            self._seen[rank] = seen
            every: dict[str, Observed] = {}
            for of_rank in self._seen.values():
                merge(every, of_rank.items())
            self._longest = {
                key: one.longest_s for key, one in every.items() if one.count >= ENOUGH
            }

    def forget(self, rank: object) -> None:
        """The rank's process has ended. What it saw still counts."""
        if self._of.pop(rank, None) is not None:
            self._combine()

    def _combine(self) -> None:
        self._set = {}
        for timeouts in self._of.values():
            for key, timeout in timeouts.items():
                before = self._set.get(key, 0.0)
                self._set[key] = None if timeout is None or before is None else max(timeout, before)


def merge(into: dict[str, Observed], more: Iterable[tuple[str, Observed]]) -> None:
    """Keep the larger count and the longer interval of each kind."""
    for key, one in more:
        before = into.get(key)
        if before is None:
            into[key] = one
        else:
            into[key] = Observed(max(one.count, before.count), max(one.longest_s, before.longest_s))


def faded(longest_s: float, after_s: float) -> float:
    """What remains of an interval's weight `after_s` later."""
    if longest_s <= 0.0:
        return 0.0
    return float(longest_s * 0.5 ** max(after_s / (HALF_LIFE * longest_s), 0.0))
