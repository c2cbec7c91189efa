"""The losses that a script reports with `metrics(loss=...)`, on their way to the lighthouse.

They are read about once a second, which would miss a spike in one of many fast steps. So the
highest recent loss, the *peak*, is sent along with the latest one.
"""

import math
from typing import NamedTuple

# A peak is held for this long. That is longer than the interval of heartbeats and agents' reports.
PEAK_S = 3.0
# A loss *stays* NaN or infinite if all reports within this many steps are. One bad batch is normal.
NONFINITE_STEPS = 3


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
        # The first step of the latest series of losses that are not finite.
        self._nonfinite_at: int | None = None

    @property
    def nonfinite_since(self) -> int | None:
        """The step since which the loss has stayed NaN or infinite, or None."""
        if self._nonfinite_at is None or self.latest is None:
            return None
        steps = self.latest.step - self._nonfinite_at + 1
        return self._nonfinite_at if steps >= NONFINITE_STEPS else None

    def note(self, loss: Loss, now: float) -> None:
        if self.peak is None or loss.height > self.peak.height or now > self._peak_at + PEAK_S:
            self.peak = loss
            self._peak_at = now
        self.latest = loss
        if math.isfinite(loss.value):
            self._nonfinite_at = None
        elif self._nonfinite_at is None:
            self._nonfinite_at = loss.step
