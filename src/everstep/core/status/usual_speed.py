"""Learns a job's usual speed, and finds a lasting slowdown.

The steps are cut into *spans*. The median of the latest spans is a speed that a validation or a
short dip does not move. The usual speed is the highest such median so far, so it does not follow a
slowdown.

A job may have a good reason to become slower, such as longer sequences. So a slowdown that has
lasted ACCEPT_AFTER_S becomes the usual speed.
"""

import collections
import statistics
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

# A span lasts at least this long, and ends with a step. Steps are reported about once a second.
SPAN_S = 15.0
# The usual speed is a median of this many spans. With fewer, luck would raise it.
SPANS_MAX = 41
# A slowdown is looked for in the *recent* spans. They cover this time, and are at least this many.
RECENT_S = 600.0
RECENT_SPANS_MIN = 9
# A slowdown has lasted once this share of the recent spans is slow, and half of RECENT_S.
SLOW_SPANS_SHARE = 0.75
# A usual speed is known after this many spans and steps.
SPANS_MIN = 3
STEPS_MIN = 10
# A job that steps at less than this share of its usual speed is degraded.
DEGRADED_SHARE = 0.67
# A slowdown is over at this share. The gap keeps a job near the limit from sending many alerts.
RECOVERED_SHARE = 0.8
# This is time for a person to react, whatever the length of a step.
ACCEPT_AFTER_S = 21_600.0


class _Span(NamedTuple):
    seconds: float
    steps: int

    @property
    def steps_per_s(self) -> float:
        return self.steps / self.seconds


class UsualSpeed:
    """The speed of a job in one training stage and at one size. Times are on the monotonic clock."""

    def __init__(self) -> None:
        # The usual steps per second, or None while too few steps are known.
        self.steps_per_s: float | None = None
        # The usual speed from before an accepted slowdown, until the job is that fast again.
        self.former_steps_per_s: float | None = None
        # The median of the recent spans, or None while too few steps are known.
        self.recent_steps_per_s: float | None = None
        # When the current slowdown was found, or None if there is none.
        self.slow_since: float | None = None
        self._spans: collections.deque[_Span] = collections.deque(maxlen=SPANS_MAX)
        # The time and the step at which the current span began.
        self._span_start: tuple[float, int] | None = None

    def note_break(self) -> None:
        """Keep the time until the next step out of the speed, as when the workers restart."""
        self._span_start = None

    def note_step(self, step: int, now: float) -> None:
        """Note that the job has just reached this step."""
        if self._span_start is None:
            self._span_start = (now, step)
            return
        began_at, first_step = self._span_start
        if now >= began_at + SPAN_S:
            self._span_start = (now, step)
            self._spans.append(_Span(now - began_at, step - first_step))
            self._update(now)

    def _update(self, now: float) -> None:
        if len(self._spans) < SPANS_MIN or sum(it.steps for it in self._spans) < STEPS_MIN:
            return
        usual = self.steps_per_s = max(_median(self._spans), self.steps_per_s or 0.0)
        if usual >= RECOVERED_SHARE * (self.former_steps_per_s or 0.0):
            self.former_steps_per_s = None

        recent = self._recent_spans()
        self.recent_steps_per_s = _median(recent)
        if self.slow_since is None:
            slow = [it for it in recent if it.steps_per_s < DEGRADED_SHARE * usual]
            are_most_slow = len(slow) >= SLOW_SPANS_SHARE * max(len(recent), RECENT_SPANS_MIN)
            if are_most_slow and sum(it.seconds for it in slow) >= RECENT_S / 2:
                self.slow_since = now
        elif self.recent_steps_per_s >= RECOVERED_SHARE * usual:
            self.slow_since = None
        elif now >= self.slow_since + ACCEPT_AFTER_S:
            self.slow_since = None
            self.former_steps_per_s = self.former_steps_per_s or usual
            self.steps_per_s = self.recent_steps_per_s
            # With very long steps, the older spans are still from before the slowdown.
            self._spans = collections.deque(recent, maxlen=SPANS_MAX)

    def _recent_spans(self) -> list[_Span]:
        recent = list(self._spans)
        while len(recent) > RECENT_SPANS_MIN and sum(it.seconds for it in recent) > RECENT_S:
            del recent[0]
        return recent


def _median(spans: Iterable[_Span]) -> float:
    return statistics.median_low(it.steps_per_s for it in spans)


def expected_steps_per_s(pace: Mapping[str, Any]) -> float | None:
    """Return the speed at which the next steps should come: that of a slowdown, or the usual one.

    `pace` is the job's summary, or the entry "pace" of its status.
    """
    slowdown = pace.get("slowdown")
    expected: float | None = slowdown["steps_per_s"] if slowdown else pace["usual_steps_per_s"]
    return expected
