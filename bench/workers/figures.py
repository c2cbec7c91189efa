"""Summarizes measurements, mostly as minimum, median and maximum."""

import statistics
from collections.abc import Sequence


def spread(values: Sequence[float], digits: int = 1) -> list[float]:
    if not values:
        return []
    return [round(it, digits) for it in (min(values), statistics.median(values), max(values))]


def mean_and_margin(values: Sequence[float]) -> list[float]:
    """Return the mean, and twice its standard error."""
    margin = 2 * statistics.stdev(values) / len(values) ** 0.5
    return [round(statistics.mean(values), 1), round(margin, 1)]


def cell(values: Sequence[float]) -> str:
    return " / ".join(f"{value:g}" for value in values) if values else "-"
