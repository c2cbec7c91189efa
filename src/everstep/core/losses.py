"""The losses that a script reports with `metrics(loss=...)`, on their way to the lighthouse.

They are read about once a second, which would miss a spike in one of many fast steps. So the
highest recent loss, the *peak*, is sent along with the latest one.
"""

import math
from typing import NamedTuple

# A peak is held for this long. That is longer than the interval of heartbeats and agents' reports.
PEAK_S = 3.0


class Loss(NamedTuple):
    """The loss that a script has reported after this many steps."""

    step: int
    value: float

    @property
    def height(self) -> float:
        """The value for comparisons, in which one that is not finite is the highest."""
        return self.value if math.isfinite(self.value) else math.inf


class RecentLosses:
    """The latest loss of one process, and its peak."""

    def __init__(self) -> None:
        self.latest: Loss | None = None
        self.peak: Loss | None = None
        self._peak_at = 0.0

    def note(self, loss: Loss, now: float) -> None:
        if self.peak is None or loss.height > self.peak.height or now > self._peak_at + PEAK_S:
            self.peak = loss
            self._peak_at = now
        self.latest = loss
