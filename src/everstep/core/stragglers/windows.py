"""Sums up one rank's samples of a window, for its report to the lighthouse."""

import bisect
import collections
import itertools
import statistics
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from everstep.core.stragglers.messages import PLACES_MAX, Place, RankWindow, Window


class SampledStep(NamedTuple):
    """The samples from the end of one optimizer step up to the next SampledStep.

    If the steps are faster than the samples, some steps have none.
    """

    step: int
    # When that optimizer step ended, on the monotonic clock.
    at: float
    own_s: dict[Place, float]


def summarize(
    window: Window,
    samples: Sequence[SampledStep],
    shapes: int,
    gpu_times: Iterable[tuple[int, float]] | None = None,
) -> RankWindow:
    """Return the rank's report. The last of the `samples` must have reached the window's end.

    `gpu_times` pairs a step with the seconds that the GPU has computed after it.
    """
    first = bisect.bisect_left(samples, window.begin, key=lambda it: it.step)
    last = bisect.bisect_left(samples, window.end, key=lambda it: it.step)
    if samples[0].step > window.begin or first == last:
        return RankWindow(window=window, is_partial=True)

    slots: list[dict[Place, float]] = [
        collections.defaultdict(float) for _ in range(_slot_of(window.end - 1, window) + 1)
    ]
    total_s: dict[Place, float] = collections.defaultdict(float)
    durations = []
    for sample, following in itertools.pairwise(samples[first : last + 1]):
        durations.append((following.at - sample.at) / (following.step - sample.step))
        for place, seconds in sample.own_s.items():
            slots[_slot_of(sample.step, window)][place] += seconds
            total_s[place] += seconds

    longest = max(slots, key=lambda slot: sum(slot.values()))
    above_mean_s = {place: it - total_s[place] / len(slots) for place, it in longest.items()}
    main_places = sorted(total_s, key=total_s.__getitem__, reverse=True)[:PLACES_MAX]
    return RankWindow(
        window=window,
        shapes=shapes,
        steps=samples[last].step - samples[first].step,
        seconds=max(0.0, samples[last].at - samples[first].at),
        median_step_s=max(0.0, statistics.median_low(durations)),
        own_ms=tuple(round(1e3 * sum(slot.values())) for slot in slots),
        places_ms=tuple((place, round(1e3 * total_s[place])) for place in main_places),
        peak_place=max(above_mean_s, key=above_mean_s.__getitem__, default=None),
        gpu_ms=None if gpu_times is None else _gpu_ms(window, gpu_times, len(slots)),
    )


def _slot_of(step: int, window: Window) -> int:
    return (step - window.begin) // window.steps_per_slot


def _gpu_ms(window: Window, times: Iterable[tuple[int, float]], slots: int) -> tuple[int, ...]:
    timed_s: list[list[float]] = [[] for _ in range(slots)]
    for step, seconds in times:
        if window.begin <= step < window.end:
            timed_s[_slot_of(step, window)].append(seconds)
    # The GPU lags behind the host, so the last slots may be missing. Of fast steps only some are timed.
    timed = itertools.takewhile(bool, timed_s)
    return tuple(round(1e3 * window.steps_per_slot * statistics.fmean(it)) for it in timed)
