"""Prints a job's summary in a terminal, for `everstep status`, `top` and `why`.

The lighthouse makes the summary (core/status/summary.py), and core/status/explanation.py has most
of the sentences. This file lays them out, and polls the lighthouse for `everstep top`.
"""

import datetime
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from everstep.commands.declaration import aligned
from everstep.commands.keyboard import single_keys
from everstep.core.commands import option_words
from everstep.core.job_mode import WORLD
from everstep.core.status import explanation
from everstep.core.status.advice import as_entries, how_to_start_again
from everstep.core.status.explanation import headline, span
from everstep.core.status.group_tracker import GroupState
from everstep.core.status.job_state import Tone
from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.link.operate import job_status
from everstep.link.websocket.dial import LinkTarget

# The interval at which `everstep top` polls the lighthouse.
INTERVAL_S = 1.0
# The error about an unknown group lists at most this many of the job's groups.
LISTED_GROUPS_MAX = 20
COLUMNS = ("group", "host", "state", "for", "step", "restarts", "last failure")
JOB_COLUMNS = ("job", "started", "state", "step", "goodput", "lost", "script")
RIGHT_ALIGNED = ("for", "step", "restarts")

# These are the terminal's escape sequences.
GREEN = "\x1b[32m"
YELLOW = "\x1b[33m"
RED = "\x1b[1;31m"
COLOURS = {Tone.GOOD: GREEN, Tone.BUSY: YELLOW, Tone.BAD: RED}
RESET_COLOUR = "\x1b[0m"
ENTER_ALTERNATE_SCREEN = "\x1b[?1049h"
LEAVE_ALTERNATE_SCREEN = "\x1b[?1049l"
TO_TOP_LEFT = "\x1b[H"
CLEAR_REST_OF_LINE = "\x1b[K"
CLEAR_REST_OF_SCREEN = "\x1b[J"

# This is the `summary` of one of the `jobs` in /api/v1/status.
Summary = Mapping[str, Any]


def in_colour(summary: Summary) -> str:
    """Return the headline. On a terminal, its first line has the colour of the job's condition."""
    first, *rest = headline(summary).splitlines()
    # A lighthouse of release 0.10 sends no tone.
    colour = COLOURS.get(summary.get("tone", ""))
    if colour and sys.stdout.isatty():
        first = f"{colour}{first}{RESET_COLOUR}"
    return "\n".join([first, *rest])


def groups_table(summary: Summary, width: int, rows_max: int | None = None) -> str:
    """Return a table with a row for each group. It is in colour on a terminal.

    A row that is wider than `width` is cut at its end.
    """
    rows: list[tuple[str, ...]] = [COLUMNS]
    colours = [""]
    for group in summary["groups"][:rows_max]:
        rows.append(_cells_of(group, summary))
        colours.append(_colour_of(group))
    lines = []
    for row, colour in zip(aligned(rows, RIGHT_ALIGNED), colours, strict=True):
        line = _truncate(row, width)
        lines.append(f"{colour}{line}{RESET_COLOUR}" if colour and sys.stdout.isatty() else line)
    return "\n".join(lines)


def _cells_of(group: Mapping[str, Any], summary: Summary) -> tuple[str, ...]:
    """Return the group's cells, in the order of COLUMNS."""
    name = "all workers" if group["name"] == WORLD else group["name"]
    in_state_for = span(summary["at"] - group["since"])
    step = f"{group['step']:,}" if group["step"] is not None else ""
    # Without a maximum, as with `--max-restarts auto`, the count stands alone and 0 is left blank.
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
    """Return the group's state, the reason for it, what comes next, and how it last failed.

    Raises ConfigError if the job has no group of this name.
    """
    return explanation.of_group(
        summary, _group_named(summary, name), option_words(**target.options)
    )


def _group_named(summary: Summary, name: str) -> Summary:
    group: Summary | None = next(
        (group for group in summary["groups"] if group["name"] == name), None
    )
    # A job without replica groups lists all its workers as one group, named WORLD.
    if group is None and [it["name"] for it in summary["groups"]] == [WORLD]:
        raise ConfigError(f"job {summary['job']} has no replica groups: leave out {name!r}")
    if group is None:
        known = (
            ", ".join(group["name"] for group in summary["groups"][:LISTED_GROUPS_MAX])
            or "none yet"
        )
        raise ConfigError(
            f"no group {name!r} is known in job {summary['job']}; its groups: {known}"
        )
    return group


def why_of_job(summary: Summary, target: LinkTarget) -> str:
    """Explain the whole job, with the stacks of the first group that has reported any."""
    stacks = [group["stacks"].rstrip() for group in summary["groups"] if group.get("stacks")]
    stack_lines = stacks[0].splitlines() if stacks else []
    text = explanation.of_job(summary, option_words(**target.options))
    stack_text = "\n".join(map(explanation.one_line, stack_lines))
    return "\n\n".join(paragraph for paragraph in (text, stack_text) if paragraph)


def why_of_ended_job(summary: Summary, name: str | None = None) -> str:
    """Explain a job that has ended, or its group of this name."""
    # Every "ago" counts from now, and not from the job's end.
    age_s = max(0.0, time.time() - summary["at"])
    today = {**summary, "at": summary["at"] + age_s}
    if summary["saved_s_ago"] is not None:
        today["saved_s_ago"] += age_s
    # The lighthouse is gone. If it ended before the job's last agent, the saved advice may name
    # commands that need it, so that advice is replaced.
    start_again = as_entries((how_to_start_again(),))
    today["groups"] = [
        group | start_again if group["next_around_lighthouse"] else group
        for group in summary["groups"]
    ]
    if name is None:
        text = explanation.of_job(today, lighthouse_options="")
    else:
        text = explanation.of_group(today, _group_named(today, name), lighthouse_options="")
    ended_at = day_and_time(summary["at"])
    return (
        f"Job {summary['job']} is no longer running here. Its final status, {ended_at}:\n\n{text}"
    )


def about_end(summary: Summary) -> str:
    """Say which job a saved report is about, and how and when that has ended."""
    script = f" ({summary['script']})" if summary["script"] else ""
    return explanation.one_line(
        f"It is of job {summary['job']}{script}, which ended {day_and_time(summary['at'])}: "
        f"{summary['headline']}"
    )


def jobs_table(summaries: Sequence[Summary], width: int) -> str:
    """Return a table with a row for each job, the newest first."""
    rows: list[tuple[str, ...]] = [JOB_COLUMNS]
    for summary in sorted(summaries, key=lambda job: job["started_at"] or 0, reverse=True):
        started_at = summary["started_at"]
        has_goodput = summary["goodput"] is not None
        at_most = "≤" if summary.get("is_goodput_upper_bound") else ""
        has_steps = summary["step_s_ago"] is not None
        has_measured_time = bool(summary["wall_s"])
        rows.append(
            (
                summary["job"],
                day_and_time(started_at) if started_at else "",
                summary["headline"],
                f"{summary['step']:,}" if has_steps else "",
                f"{at_most}{100 * summary['goodput']:.1f}%" if has_goodput else "",
                explanation.exact_span(summary["lost_s"]) if has_measured_time else "",
                summary["script"],
            )
        )
    return "\n".join(_truncate(line, width) for line in aligned(rows))


def day_and_time(at: float) -> str:
    return datetime.datetime.fromtimestamp(at).strftime("%b %d %H:%M")


def clock(at: float) -> str:
    """Format a Unix time as the local time of day."""
    return datetime.datetime.fromtimestamp(at).strftime("%H:%M:%S")


def top(target: LinkTarget) -> None:
    """Show the summary on the whole terminal, and refresh it once a second until q or Ctrl-C.

    If the first request fails, its error is raised. If the lighthouse becomes unreachable later,
    the last summary stays on the screen until the lighthouse is back.
    """
    summary = job_status(target)["summary"]
    note = ""
    sys.stdout.write(ENTER_ALTERNATE_SCREEN)
    try:
        with single_keys() as wait_for_keys:
            while True:
                _draw(summary, note)
                if b"q" in wait_for_keys(INTERVAL_S).lower():
                    return
                try:
                    summary = job_status(target)["summary"]
                    note = ""
                except LighthouseUnreachable as error:
                    note = f"{error}; showing the status as of {clock(summary['at'])}"
    finally:
        sys.stdout.write(LEAVE_ALTERNATE_SCREEN)


def _draw(summary: Summary, note: str) -> None:
    width, height = shutil.get_terminal_size()
    screen = f"{CLEAR_REST_OF_LINE}\n".join(view(summary, width, height, note))
    sys.stdout.write(TO_TOP_LEFT + screen + CLEAR_REST_OF_SCREEN)
    sys.stdout.flush()


def view(summary: Summary, width: int, height: int, note: str = "") -> list[str]:
    """Return the lines of one screen of `everstep top`. A `note` replaces the headline.

    Below the headline come the groups, the unhealthy ones first. Incidents fill the rest.
    """
    head = (note or headline(summary)).splitlines()
    groups = sorted(summary["groups"], key=lambda group: bool(group["is_well"]))
    # Two blank lines and the names of the columns take three lines.
    rows_max = height - len(head) - 3
    table = groups_table({**summary, "groups": groups}, width, rows_max).splitlines()
    incidents = [f"{clock(it['at'])} {it['text']}" for it in explanation.what_happened(summary)]
    head = [_truncate(line, width) for line in head]
    incidents = [_truncate(line, width) for line in incidents]
    return [*head, "", *table, "", *incidents][:height]


def _truncate(line: str, width: int) -> str:
    """Return the line without control characters, cut between two words to fit `width`."""
    line = explanation.one_line(line)
    if len(line) <= width:
        return line
    cut = line[: width - 1]
    whole_words = cut.rpartition(" ")[0]
    return (whole_words or cut).rstrip() + "…"
