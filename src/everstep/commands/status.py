"""Prints a job's summary in a terminal, for `everstep status`, `top` and `why`.

The lighthouse makes the summary (core/status/summary.py). This file only lays it out.
"""

import datetime
import shutil
import sys
import time
from collections.abc import Mapping
from typing import Any

from everstep.core.commands import option_words
from everstep.core.status.chronicle import GroupState
from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.link.dial import LinkTarget
from everstep.link.operate import job_status

UNITS = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))
# `everstep top` asks the lighthouse again after this long.
INTERVAL_S = 1.0
SLOW_SHOWN_MAX = 2
# A cause of lost time is shown if it took at least this part of the job's time.
LOST_SHOWN_MIN = 0.001
# The error about an unknown group lists at most so many known ones.
NAMED_MAX = 20
COLUMNS = ("group", "host", "state", "for", "step", "restarts", "last failure")
RIGHT_ALIGNED = ("for", "step", "restarts")

# These are the terminal's escape sequences.
GREEN = "\x1b[32m"
YELLOW = "\x1b[33m"
RED = "\x1b[1;31m"
PLAIN = "\x1b[0m"
ENTER_OWN_SCREEN = "\x1b[?1049h"
LEAVE_OWN_SCREEN = "\x1b[?1049l"
TO_TOP_LEFT = "\x1b[H"
CLEAR_REST_OF_LINE = "\x1b[K"
CLEAR_REST_OF_SCREEN = "\x1b[J"

# This is the `summary` of one of the `jobs` in /api/v1/status.
Summary = Mapping[str, Any]


def headline(summary: Summary) -> str:
    """Return the lines above the table: the job's state, its pace, and its slow groups."""
    words = [summary["state"].upper()]
    if summary["wanted"]:
        words.append(f"{summary['training']} of {summary['wanted']} groups")
    if summary["step_s_ago"] is not None:
        words.append(f"step {summary['step']:,}")
    if summary["state"] == "training" and summary["steps_per_s"] is not None:
        pace = f"{speed(summary['steps_per_s'])} steps/s"
        if summary["usual_steps_per_s"]:
            pace += f" (usual {speed(summary['usual_steps_per_s'])})"
        words.append(pace)
    more = []
    if summary["loss"] is not None:
        more.append(f"loss {float(summary['loss']):.4g}")
    if summary["saved_s_ago"] is not None and summary["state"] != "finished":
        more.append(f"checkpoint {span(summary['saved_s_ago'])} ago")
    if summary["goodput"] is not None:
        lost = [
            f"{why} {100 * part:.1f}%"
            for why, part in summary["lost"].items()
            if part >= LOST_SHOWN_MIN
        ]
        goodput = f"goodput {100 * summary['goodput']:.1f}%"
        if lost:
            goodput += f"; lost to {', '.join(lost)}"
        more.append(goodput)
    slow = [
        f"group {one['group']} is slow: {one['why']}" for one in summary["slow"][:SLOW_SHOWN_MAX]
    ]
    return "\n".join(filter(None, ("  ".join(words), summary["why"], "  ".join(more), *slow)))


def groups_table(summary: Summary, width: int, rows_max: int | None = None) -> str:
    """Return a table with a row for each group. It is in colour on a terminal.

    A row that is wider than `width` is cut at its end.
    """
    rows: list[tuple[str, ...]] = [COLUMNS]
    colours = [""]
    for group in summary["groups"][:rows_max]:
        rows.append(_cells_of(group, summary["at"]))
        colours.append(_colour_of(group))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row, colour in zip(rows, colours, strict=True):
        cells = [
            cell.rjust(cell_width) if column in RIGHT_ALIGNED else cell.ljust(cell_width)
            for column, cell, cell_width in zip(COLUMNS, row, widths, strict=True)
        ]
        line = _fitted("  ".join(cells).rstrip(), width)
        lines.append(f"{colour}{line}{PLAIN}" if colour and sys.stdout.isatty() else line)
    return "\n".join(lines)


def _cells_of(group: Mapping[str, Any], at: float) -> tuple[str, ...]:
    """Return the group's cells, in the order of COLUMNS."""
    name = group["name"] or "all workers"
    in_state_for = span(at - group["since"])
    step = f"{group['step']:,}" if group["step"] is not None else ""
    # With `--max-restarts auto` there is no maximum.
    restarts = str(group["restarts"] or "")
    if group["restarts_max"]:
        restarts = f"{group['restarts']}/{group['restarts_max']}"
    failure = " ".join(group["failure"].split())
    return name, group["host"], group["state"], in_state_for, step, restarts, failure


def _colour_of(group: Mapping[str, Any]) -> str:
    if group["is_well"]:
        return GREEN
    return RED if group["state"] == GroupState.FAILED else YELLOW


def why(summary: Summary, name: str, target: LinkTarget) -> str:
    """Return up to three lines: the group's state, the reason for it, and what comes next.

    Raises ConfigError if the job has no group of this name.
    """
    group = next((group for group in summary["groups"] if group["name"] == name), None)
    if group is None:
        known = ", ".join(group["name"] for group in summary["groups"][:NAMED_MAX]) or "none yet"
        raise ConfigError(
            f"no group {name!r} is known in job {summary['job']}; its groups: {known}"
        )
    where = f" on {group['host']}" if group["host"] else ""
    lines = [f"group {name}{where}: {group['state']} for {span(summary['at'] - group['since'])}"]
    log = f" (log: {group['host']}:{group['log']})" if group["log"] and not group["is_well"] else ""
    if group["why"] or log:
        lines.append(f"why:  {group['why']}{log}")
    if around := group.get("next_around_lighthouse"):
        # Only the one who asks knows how the lighthouse is reached from here.
        lines.append(f"next: {option_words(**target.options).join(around)}")
    elif group["next"]:
        lines.append(f"next: {group['next']}")
    return "\n".join(lines)


def clock(at: float) -> str:
    """Write a Unix time as the local time of day."""
    return datetime.datetime.fromtimestamp(at).strftime("%H:%M:%S")


def speed(steps_per_s: float) -> str:
    return f"{steps_per_s:.1f}" if steps_per_s >= 1 else f"{steps_per_s:.3g}"


def span(seconds: float) -> str:
    """Write a duration in the largest unit that fits, such as `3 min`."""
    size, unit = next((unit for unit in UNITS if seconds >= unit[0]), UNITS[-1])
    return f"{max(0, int(seconds / size))} {unit}"


def top(target: LinkTarget) -> None:
    """Show the summary on the whole terminal, and renew it once a second until Ctrl-C.

    An error of the first request is raised. Later, if the lighthouse cannot be reached, the last
    summary stays until it is back.
    """
    summary = job_status(target)["summary"]
    note = ""
    sys.stdout.write(ENTER_OWN_SCREEN)
    try:
        while True:
            width, height = shutil.get_terminal_size()
            screen = f"{CLEAR_REST_OF_LINE}\n".join(view(summary, width, height, note))
            sys.stdout.write(TO_TOP_LEFT + screen + CLEAR_REST_OF_SCREEN)
            sys.stdout.flush()
            time.sleep(INTERVAL_S)
            try:
                summary = job_status(target)["summary"]
                note = ""
            except LighthouseUnreachable as error:
                note = f"{error}; this is how it was at {clock(summary['at'])}"
    finally:
        sys.stdout.write(LEAVE_OWN_SCREEN)


def view(summary: Summary, width: int, height: int, note: str = "") -> list[str]:
    """Return the lines of one screen of `everstep top`. A `note` replaces the headline.

    The groups come first, and among them those in trouble. The incidents fill the room that is
    left.
    """
    head = (note or headline(summary)).splitlines()
    groups = sorted(summary["groups"], key=lambda group: bool(group["is_well"]))
    # Two blank lines and the names of the columns take three lines.
    rows_max = height - len(head) - 3
    table = groups_table({**summary, "groups": groups}, width, rows_max).splitlines()
    happened = [f"{clock(incident['at'])} {incident['text']}" for incident in summary["incidents"]]
    head = [_fitted(line, width) for line in head]
    happened = [_fitted(line, width) for line in happened]
    return [*head, "", *table, "", *happened][:height]


def _fitted(line: str, width: int) -> str:
    """Return the line, cut between two words if it is wider than `width`."""
    if len(line) <= width:
        return line
    cut = line[: width - 1]
    whole_words = cut.rpartition(" ")[0]
    return (whole_words or cut).rstrip() + "…"
