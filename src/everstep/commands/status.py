"""What people see of a job in a terminal: `everstep status`, `top` and `why`."""

import datetime
import shutil
import sys
import time
from collections.abc import Mapping
from typing import Any

from everstep.core.commands import option_words
from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.link.dial import LinkTarget
from everstep.link.operate import job_status

UNITS = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))
INTERVAL_S = 1.0
SLOW_SHOWN_MAX = 2
LOST_SHOWN_MIN = 0.001  # of the job's time
LOST = ("failed", "left out")
GREEN, YELLOW, RED, PLAIN = "\x1b[32m", "\x1b[33m", "\x1b[1;31m", "\x1b[0m"

Summary = Mapping[str, Any]


def headline(summary: Summary) -> str:
    """`summary` as in /api/v1/status, in each of its `jobs`."""
    words = [summary["state"].upper()]
    if summary["wanted"]:
        words.append(f"{summary['training']} of {summary['wanted']} groups")
    if summary["step_s_ago"] is not None:
        words.append(f"step {summary['step']:,}")
    if summary["state"] == "training" and summary["steps_per_s"] is not None:
        usual = (
            f" (usual {speed(summary['usual_steps_per_s'])})"
            if summary["usual_steps_per_s"]
            else ""
        )
        words.append(f"{speed(summary['steps_per_s'])} steps/s{usual}")
    more = [f"loss {float(summary['loss']):.4g}"] if summary["loss"] is not None else []
    if summary["saved_s_ago"] is not None and summary["state"] != "finished":
        more.append(f"checkpoint {span(summary['saved_s_ago'])} ago")
    if summary["goodput"] is not None:
        lost = [
            f"{why} {100 * part:.1f}%"
            for why, part in summary["lost"].items()
            if part >= LOST_SHOWN_MIN
        ]
        more.append(
            f"goodput {100 * summary['goodput']:.1f}%"
            + (f"; lost to {', '.join(lost)}" if lost else "")
        )
    slow = [
        f"group {one['group']} is slow: {one['why']}" for one in summary["slow"][:SLOW_SHOWN_MAX]
    ]
    return "\n".join(filter(None, ("  ".join(words), summary["why"], "  ".join(more), *slow)))


def groups_table(summary: Summary, width: int, rows_max: int | None = None) -> str:
    """A row a group, in colour on a terminal; the last column gives way."""
    rows, colours = [("group", "host", "state", "for", "step", "restarts", "last failure")], [""]
    for group in summary["groups"][:rows_max]:
        restarts = f"{group['restarts']}/{group['restarts_max']}" if group["restarts_max"] else ""
        step = f"{group['step']:,}" if group["step"] is not None else ""
        since, failure = span(summary["at"] - group["since"]), " ".join(group["failure"].split())
        rows.append(
            (
                group["name"] or "all workers",
                group["host"],
                group["state"],
                since,
                step,
                restarts,
                failure,
            )
        )
        colours.append(GREEN if group["is_well"] else RED if group["state"] in LOST else YELLOW)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row, colour in zip(rows, colours, strict=True):
        cells = [
            cell.rjust(widths[n]) if n in (3, 4, 5) else cell.ljust(widths[n])
            for n, cell in enumerate(row)
        ]
        line = _fitted("  ".join(cells).rstrip(), width)
        lines.append(f"{colour}{line}{PLAIN}" if colour and sys.stdout.isatty() else line)
    return "\n".join(lines)


def why(summary: Summary, name: str, target: LinkTarget) -> str:
    """In three lines: how a group is and since when, why, and what happens next or what to do. Raises ConfigError."""
    group = next((group for group in summary["groups"] if group["name"] == name), None)
    if group is None:
        known = ", ".join(group["name"] for group in summary["groups"][:20]) or "none yet"
        raise ConfigError(
            f"no group {name!r} is known in job {summary['job']}; its groups: {known}"
        )
    where = f" on {group['host']}" if group["host"] else ""
    lines = [f"group {name}{where}: {group['state']} for {span(summary['at'] - group['since'])}"]
    log = f" (log: {group['host']}:{group['log']})" if group["log"] and not group["is_well"] else ""
    lines += [f"why:  {group['why']}{log}"] if group["why"] or log else []
    if group["next"]:
        # Only the one who asks knows how the lighthouse is reached from here.
        from_here = option_words(**target.options)
        lines.append(f"next: {group['next']}".replace("--lighthouse HOST:PORT", from_here, 1))
    return "\n".join(lines)


def clock(at: float) -> str:
    """Local time."""
    return datetime.datetime.fromtimestamp(at).strftime("%H:%M:%S")


def speed(steps_per_s: float) -> str:
    return f"{steps_per_s:.1f}" if steps_per_s >= 1 else f"{steps_per_s:.3g}"


def span(seconds: float) -> str:
    size, unit = next((unit for unit in UNITS if seconds >= unit[0]), UNITS[-1])
    return f"{max(0, int(seconds / size))} {unit}"


def top(target: LinkTarget) -> None:
    """The summary, once a second, until Ctrl-C; as large as the terminal is.

    Raises what `job_status` does at the first look; later a lighthouse that is away is waited for.
    """
    summary, note = job_status(target)["summary"], ""
    sys.stdout.write("\x1b[?1049h")  # a screen of its own
    try:
        while True:
            width, height = shutil.get_terminal_size()
            sys.stdout.write(
                "\x1b[H" + "\x1b[K\n".join(view(summary, width, height, note)) + "\x1b[J"
            )
            sys.stdout.flush()
            time.sleep(INTERVAL_S)
            try:
                summary, note = job_status(target)["summary"], ""
            except LighthouseUnreachable as error:
                note = f"{error}; this is how it was at {clock(summary['at'])}"
    finally:
        sys.stdout.write("\x1b[?1049l")


def view(summary: Summary, width: int, height: int, note: str = "") -> list[str]:
    """Groups first, those in trouble rather; then what happened, as far as there is room."""
    head = (note or headline(summary)).splitlines()
    groups = sorted(summary["groups"], key=lambda group: bool(group["is_well"]))
    table = groups_table({**summary, "groups": groups}, width, height - len(head) - 3).splitlines()
    happened = [f"{clock(incident['at'])} {incident['text']}" for incident in summary["incidents"]]
    head, happened = ([_fitted(line, width) for line in lines] for lines in (head, happened))
    return [*head, "", *table, "", *happened][:height]


def _fitted(line: str, width: int) -> str:
    """Cut between words."""
    cut = line[: width - 1]
    return line if len(line) <= width else (cut.rpartition(" ")[0] or cut).rstrip() + "…"
