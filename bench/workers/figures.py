"""The three numbers in which the benchmarks give a figure: minimum, median and maximum."""

import statistics
from collections.abc import Sequence


def spread(values: Sequence[float], digits: int = 1) -> list[float]:
    if not values:
        return []
    return [round(it, digits) for it in (min(values), statistics.median(values), max(values))]


def cell(values: Sequence[float]) -> str:
    return " / ".join(f"{value:g}" for value in values) if values else "-"
