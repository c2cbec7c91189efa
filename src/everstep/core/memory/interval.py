"""Chooses the default time between two in-memory checkpoints.

Without `every_steps`, the workers derive it from the measured cost of their recent saves, and from
the time between the job's failures (uptime.py).
"""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

# Saves take this share of the time, or less if failures are rare. The rest of 1 % is for what is not
# measured.
USUAL_SHARE = 0.008
# The user is told if saves take more than this share.
REPORTED_SHARE = 0.01
# Saves may take up to this share, if the interval would otherwise exceed INTERVAL_MAX_S.
SHARE_MAX = 0.05
INTERVAL_MAX_S = 300.0
# The usual and the maximum share of the time in which replication occupies the network.
USUAL_NETWORK_SHARE = 0.1
NETWORK_SHARE_MAX = 0.5
# The typical cost is the median of this many saves, so one slow save changes nothing.
SAVES_COMPARED = 5


class SaveCost(NamedTuple):
    """The times of one save, on the slowest rank."""

    # How long the training has paused for the save.
    pause_s: float
    # How long the replication to another node has taken.
    transfer_s: float = 0.0
    # A save that is due waits for the end of a step, which takes this long.
    step_s: float = 0.0

    def merge(self, other: SaveCost) -> SaveCost:
        return SaveCost(*map(max, zip(self, other, strict=True)))


def typical(costs: Sequence[SaveCost]) -> SaveCost:
    return SaveCost(*map(statistics.median_low, zip(*costs[-SAVES_COMPARED:], strict=True)))


def interval_s(cost: SaveCost, between_failures_s: float = 0.0) -> float:
    """Return how long after the start of one save the next is due."""
    usual = max(cost.pause_s / USUAL_SHARE, cost.transfer_s / USUAL_NETWORK_SHARE)
    # At this interval, the saves and the repeated steps together take the least time.
    best = math.sqrt(2 * cost.pause_s * between_failures_s)
    shortest = max(cost.pause_s / SHARE_MAX, cost.transfer_s / NETWORK_SHARE_MAX)
    return max(shortest, min(max(usual, best), INTERVAL_MAX_S - cost.step_s))


def about_high_cost(cost: SaveCost) -> str:
    """Return what to tell the user if saves are more costly or rarer than usual, or ""."""
    period_s = max(interval_s(cost), INTERVAL_MAX_S, cost.step_s)
    share = cost.pause_s / period_s
    if share <= REPORTED_SHARE and interval_s(cost) <= INTERVAL_MAX_S:
        return ""
    return (
        f"an in-memory checkpoint takes {cost.pause_s:.1f} s to copy and {cost.transfer_s:.1f} s "
        f"to replicate. One is saved every {period_s / 60:.0f} minutes, which takes "
        f"{share * 100:.1f} % of the time. `every_steps=` sets another interval"
    )
