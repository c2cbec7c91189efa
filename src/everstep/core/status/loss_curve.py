"""Keeps a job's losses for the dashboard, in a bounded number of points that hide no spike."""

import math
from typing import NamedTuple

from everstep.core.losses import PEAK_S, Loss

# When the curve is full, each two points are merged, and the next ones are twice as far apart.
POINTS_MAX = 240
FIRST_INTERVAL_S = 1.0


class _Point(NamedTuple):
    # The point covers an interval that begins at this time.
    at: float
    # The latest loss of the interval, and the highest.
    loss: Loss
    peak: Loss

    def merged(self, later: _Point) -> _Point:
        return _Point(self.at, later.loss, max(self.peak, later.peak, key=lambda it: it.height))


class LossCurve:
    """The losses that a script has reported. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self.latest: Loss | None = None
        self._points: list[_Point] = []
        self._interval_s = FIRST_INTERVAL_S
        # A process's loss has stayed NaN or infinite since this step, as last reported at this time.
        self._nonfinite_since: int | None = None
        self._nonfinite_at = 0.0

    def record(
        self,
        loss: Loss,
        peak: Loss | None,
        now: float,
        nonfinite_since: int | None = None,
        *,
        is_only_source: bool = False,
    ) -> None:
        """Note the values of a process's RecentLosses. Each may be reported many times."""
        if nonfinite_since is not None:
            self._nonfinite_since = nonfinite_since
            self._nonfinite_at = now
        # Another group's finite loss shows nothing, as long as that process keeps reporting.
        elif math.isfinite(loss.value) and (is_only_source or now > self._nonfinite_at + PEAK_S):
            self._nonfinite_since = None
        before = self.latest
        if before is not None and loss.step < before.step:
            return
        self.latest = loss
        is_new_step = before is None or loss.step > before.step
        is_new_peak = peak is not None and (before is None or peak.step > before.step)
        point = _Point(now, loss, peak if peak is not None and is_new_peak else loss)
        points = self._points
        if points and not (is_new_step and now >= points[-1].at + self._interval_s):
            points[-1] = points[-1].merged(point)
            return
        if len(points) == POINTS_MAX:
            points[:] = map(_Point.merged, points[::2], points[1::2], strict=True)
            self._interval_s *= 2
        points.append(point)

    def note_restart(self) -> None:
        """Accept lower steps from now on, since the job may have gone back."""
        self.latest = None

    def note_new_history(self) -> None:
        """Keep only the curve, since the job begins again from a checkpoint."""
        self.latest = None
        self._nonfinite_since = None

    def status(self, now: float) -> dict[str, object]:
        """Return the latest loss, and the curve with the oldest point first.

        A point is a list of its age in seconds, its step and loss, and its peak's step and loss.
        """
        return {
            "loss": None if self.latest is None else _as_json(self.latest.value),
            "loss_nonfinite_since": self._nonfinite_since,
            "losses": [
                [
                    round(now - at, 1),
                    loss.step,
                    _as_json(loss.value),
                    peak.step,
                    _as_json(peak.value),
                ]
                for at, loss, peak in self._points
            ],
        }


def _as_json(loss: float) -> float | str:
    """Return a loss that JSON can hold. NaN and infinity become text, as people must see them."""
    return loss if math.isfinite(loss) else str(loss)
