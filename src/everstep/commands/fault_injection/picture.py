"""Draws a campaign as SVG: loss and progress over time, and the whole run's validation loss.

A run has a `Cost` for each injected failure, which `is_total` if no copy of the weights survived.
Its `Retraining` has the validation losses of the job, and of runs without failures to compare with.
Only `everstep campaign --replay` measures those, so the third panel may be missing.
"""

import dataclasses
import html
import itertools
import math
import statistics

from everstep.commands.fault_injection.checker.costs import Cost
from everstep.commands.fault_injection.checker.run_result import Point, Retraining, RunResult

# People with the common kinds of colour blindness can tell these apart.
COLOURS = ("#0072b2", "#e69f00", "#cc79a7")
GREY = "#8c959f"
INK = "#1f2328"
PANEL_WIDTH = 330
HEIGHT = 360
# The margins of a panel's plot, in pixels.
LEFT = 48
RIGHT = 14
TOP = 92
BOTTOM = 44
# The training loss is drawn as its mean over this many steps.
SMOOTHED_STEPS = 30

Pair = tuple[float, float]


@dataclasses.dataclass(frozen=True)
class Line:
    """One curve of a panel. Each of its `failures` is drawn as a dot on it."""

    points: list[Pair]
    colour: str
    width: float = 2.0
    failures: list[Cost] = dataclasses.field(default_factory=list)


def picture(runs: dict[str, RunResult]) -> str:
    """Return the SVG. `runs` has each run's results by name, and Everstep's must come first."""
    everstep, *baselines = runs.values()
    # The baselines, such as torchft, are put through fewer failures than Everstep. So the time axis
    # ends with the longest baseline's run, and the rest of Everstep's run is not shown.
    end_s = max(run.curve[-1].at_s for run in baselines or [everstep])
    losses: list[Line] = []
    progress: list[Line] = []
    for run, colour in zip(runs.values(), itertools.cycle(COLOURS)):
        curve = [point for point in run.curve if point.at_s <= end_s]
        failures = [cost for cost in run.costs if cost.at_s <= end_s]
        steps = [(point.at_s / 60, float(point.step)) for point in curve]
        # Reverse the order of the runs, so that Everstep's line is drawn last and lies on top.
        losses.insert(0, Line(_stairs(_smoothed(curve)), colour, failures=failures))
        progress.insert(0, Line(_stairs(steps), colour, failures=failures))
    panels = [("Training loss", "minutes", losses), ("Steps made", "minutes", progress)]
    legend = dict(zip(runs, itertools.cycle(COLOURS)))

    if everstep.retraining.losses:
        title = f"Validation loss through {len(everstep.costs)} failures"
        panels.append((title, "steps", _validation_lines(everstep.retraining)))
        legend["without failures"] = GREY

    width = PANEL_WIDTH * len(panels)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" width="{width}" '
        f'font-family="sans-serif" font-size="12" fill="{INK}">',
        f'<rect width="{width}" height="{HEIGHT}" fill="white"/>',
        *_legend(legend),
    ]
    for number, panel in enumerate(panels):
        parts += [f'<g transform="translate({number * PANEL_WIDTH})">', *_panel(*panel), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _validation_lines(retraining: Retraining) -> list[Line]:
    """Return a thin line for each run without failures, and then the line of Everstep's run."""
    steps = [float(step) for step in retraining.steps]

    def points(losses: list[float]) -> list[Pair]:
        return list(zip(steps, losses, strict=True))

    undisturbed = [Line(points(losses), GREY, width=1.2) for losses in retraining.undisturbed]
    return [*undisturbed, Line(points(retraining.losses), COLOURS[0])]


def _smoothed(curve: list[Point]) -> list[Pair]:
    """Return pairs of the time in minutes and the mean loss of the last steps.

    "Last" goes by step number, not by time. If the job falls back from step 500 to step 400, the
    mean covers the steps up to 400 again. So the curve shows the lost progress at once.
    """
    by_step: dict[int, float] = {}
    points = []
    for point in curve:
        if point.loss is not None and math.isfinite(point.loss):
            by_step[point.step] = point.loss
            # Early in the run, the mean covers only the last quarter of the steps so far.
            steps_back = min(SMOOTHED_STEPS, point.step // 4)
            window = range(point.step - steps_back, point.step + 1)
            mean = statistics.fmean(by_step[step] for step in window if step in by_step)
            points.append((point.at_s / 60, mean))
    return points


def _stairs(points: list[Pair]) -> list[Pair]:
    """Let each value last until the next one, so that a pause is a flat stretch."""
    stairs = points[:1]
    for (_, y), (next_x, next_y) in itertools.pairwise(points):
        stairs += [(next_x, y), (next_x, next_y)]
    return stairs


def _legend(colours: dict[str, str]) -> list[str]:
    parts = []
    x = LEFT
    for name, colour in colours.items():
        parts.append(f'<path d="M{x} 19h22" stroke="{colour}" stroke-width="4"/>')
        parts.append(_text(x + 28, 24, name, 'font-size="14"'))
        x += 56 + round(7.5 * len(name))
    for x, fill, meaning in (
        (LEFT, "white", "a failure"),
        (LEFT + 90, INK, "a failure of all nodes at once"),
    ):
        parts += [_mark(x + 4, 41, INK, fill), _text(x + 14, 45, meaning, "")]
    return parts


def _panel(title: str, unit: str, lines: list[Line]) -> list[str]:
    """Return the SVG elements of one chart. `unit` labels its x axis."""
    finite = [(x, y) for line in lines for x, y in line.points if math.isfinite(y)]
    points = finite or [(0.0, 0.0)]
    x_ticks = _ticks(0.0, max(x for x, _ in points))
    y_ticks = _ticks(min(y for _, y in points), max(y for _, y in points))
    axis_y = HEIGHT - BOTTOM

    def x_pixel(x: float) -> float:
        return round(LEFT + (PANEL_WIDTH - LEFT - RIGHT) * x / x_ticks[-1], 1)

    def y_pixel(y: float) -> float:
        return round(axis_y - (axis_y - TOP) * (y - y_ticks[0]) / (y_ticks[-1] - y_ticks[0]), 1)

    parts = [_text(LEFT, TOP - 14, title, 'font-size="13" font-weight="bold"')]
    for y in y_ticks:
        parts.append(f'<path d="M{LEFT} {y_pixel(y)}H{PANEL_WIDTH - RIGHT}" stroke="#e6e8eb"/>')
        parts.append(_text(LEFT - 6, y_pixel(y) + 4, f"{y:g}", 'text-anchor="end"'))
    parts += [_text(x_pixel(x), axis_y + 17, f"{x:g}", 'text-anchor="middle"') for x in x_ticks]
    parts.append(_text(x_pixel(x_ticks[-1] / 2), axis_y + 34, unit, 'text-anchor="middle"'))
    for line in lines:
        drawn = [(x_pixel(x), y_pixel(y)) for x, y in line.points if math.isfinite(y)]
        # `groupby` merges consecutive points that were rounded to the same place.
        path = " ".join(f"{x},{y}" for (x, y), _ in itertools.groupby(drawn))
        style = f'fill="none" stroke="{line.colour}" stroke-width="{line.width}"'
        parts.append(f'<polyline points="{path}" {style} stroke-linejoin="round"/>')
        for failure in line.failures:
            at = x_pixel(failure.at_s / 60)
            heights = [y for x, y in drawn if x <= at]
            fill = line.colour if failure.is_total else "white"
            # The dot is at the height of the last point before the failure.
            if heights:
                parts.append(_mark(at, heights[-1], line.colour, fill))
    return parts


def _ticks(low: float, high: float) -> list[float]:
    """Return about six round numbers that enclose the range."""
    rough_gap = (high - low) / 6 or 1.0
    power = 10.0 ** math.floor(math.log10(rough_gap))
    gap = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= rough_gap)
    first = math.floor(low / gap)
    last = max(first + 1, math.ceil(high / gap))
    return [number * gap for number in range(first, last + 1)]


def _mark(x: float, y: float, colour: str, fill: str) -> str:
    return f'<circle cx="{x}" cy="{y}" r="3" fill="{fill}" stroke="{colour}" stroke-width="1.4"/>'


def _text(x: float, y: float, text: str, style: str) -> str:
    return f'<text x="{x}" y="{round(y, 1)}" {style}>{html.escape(text)}</text>'
