"""Decides whether a group's strikes show a bad machine, or may be chance (B5).

A group gets a *strike* when it has failed with a batch that then passes on another group. Healthy
machines get strikes too, as when a random mask now and then hides all targets. No fixed number of
strikes can tell the two apart, since a long job reaches any number.

But among N healthy groups, each strike hits a given one with a probability of 1/N. That holds
however common NaN is, and however that changes during the training. So a machine is suspect if it
has a larger share of the job's latest strikes than chance would give it.
"""

import collections
import math
from collections.abc import Sequence

import msgspec

from everstep.core.types import MemberId

# A strike is forgotten after this many steps, which is a week with steps of a minute.
STRIKE_STEPS = 10_000
# Every inquiry reads all strikes, and every joiner fetches them.
STRIKES_KEPT_MAX = 1000
# A strike may exclude a healthy group with about this probability. If no other group fails, it
# takes 28 strikes among 2 groups, 18 among 3, 6 among 64, and 4 among 1,000.
CHANCE_MAX = 1e-8


class Strike(msgspec.Struct, frozen=True):
    member: MemberId
    # Everstep itself has seen gradients that are not finite. Otherwise the script has reported the
    # failure, or has skipped a batch.
    is_measured: bool
    # How many steps the job had committed, and how many groups it had. Release 0.4 stored neither.
    step: int = 0
    groups: int = 1


def beyond_chance(strikes: Sequence[Strike], groups: int) -> dict[MemberId, str]:
    """Return those of a job's `groups` that have too many of its strikes, each with the reason.

    The strikes are looked at from the newest backwards. So a machine that has just gone bad cannot
    hide behind the time in which it was good.
    """
    suspects: dict[MemberId, str] = {}
    counts: collections.Counter[MemberId] = collections.Counter()
    fair_count = 0.0
    for total, strike in enumerate(reversed(strikes), start=1):
        counts[strike.member] += 1
        count = counts[strike.member]
        fair_count += 1 / strike.groups
        # Chance could have picked any of the groups.
        if groups * _chance_of(count, total, fair_count) < CHANCE_MAX:
            suspects[strike.member] = (
                f"it has failed {count} times on batches that succeeded on other groups, and all "
                f"other groups together {total - count} times"
            )
    return suspects


def _chance_of(count: int, total: int, fair_count: float) -> float:
    """Return at most how likely a group gets `count` or more of `total` strikes (Chernoff's bound).

    On average it would get `fair_count` of them.
    """
    if count <= fair_count:
        return 1.0
    surprise = count * math.log(count / fair_count)
    if others := total - count:
        surprise += others * math.log(others / (total - fair_count))
    return math.exp(-surprise)
