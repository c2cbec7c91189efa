"""Turns the results of a campaign into Markdown tables.

A campaign puts a job through failures. There is a RunResult for each *contender*, a system under
test such as Everstep or torchrun. It has a Cost for each failure: the steps and the time lost in
that failure's *window*, which lasts until the next one's. Steps are *lost* if they are repeated
from a checkpoint, and *aborted* if they are computed but not committed.
"""

import statistics
from collections.abc import Sequence

from everstep.commands.fault_injection.checker import checks
from everstep.commands.fault_injection.checker.costs import Cost
from everstep.commands.fault_injection.checker.run_result import RunResult
from everstep.commands.fault_injection.schedule import KINDS

HOLDS = {True: "yes", False: "NO", None: "not checked"}
WRONG_RESULTS = {
    checks.EQUAL_WEIGHTS: "unequal or damaged weights",
    checks.SAMPLES_ONCE: "samples skipped or repeated",
    checks.REPLAYS: "weights unlike the replay",
}


def tables(runs: dict[str, RunResult]) -> str:
    parts = []
    if len(runs) > 1:
        parts.append(_side_by_side(runs))
    for name, run in runs.items():
        last = run.curve[-1]
        parts.append(
            f"## {name}\n\n{len(run.costs)} failures in {last.at_s / 60:.1f} minutes and "
            f"{last.step} steps. A usual step takes {run.usual_step_s:.2f} s, and the goodput "
            f"is {_goodput(run.costs)}.\n"
        )
        findings = [(it.claim, HOLDS[it.holds], it.detail) for it in run.findings]
        parts.append(markdown(("claim", "holds", "found"), findings))
        parts.append(_by_cause(run.costs))
    parts.append("`everstep help fault-injection` explains the claims and the columns.\n")
    return "\n".join(parts)


def _side_by_side(runs: dict[str, RunResult]) -> str:
    """Compare the contenders on the failures that all of them have met.

    All follow the same schedule, but some stop earlier. So only the first `count` failures of the
    schedule are compared.
    """
    count = min(len(run.costs) for run in runs.values())
    columns = []
    for run in runs.values():
        costs = run.costs[:count]
        broken = [it.claim for it in run.findings if it.holds is False]
        wrong = [text for claim, text in WRONG_RESULTS.items() if claim in broken]
        column = {
            "Goodput": _goodput(costs),
            "A usual step": f"{run.usual_step_s:.2f} s",
            **losses(costs),
            "Wrong results": ", ".join(wrong) or "none found",
        }
        columns.append(column)
    rows = [(label, *(column[label] for column in columns)) for label in columns[0]]
    return markdown((f"the same {count} failures", *runs), rows)


def losses(costs: list[Cost]) -> dict[str, str]:
    """Return the cells on lost steps and pauses, by the labels of their rows."""
    # A total failure takes all nodes down at once. A partial one leaves some node alive.
    of_all_nodes = [cost for cost in costs if cost.is_total]
    partial = [cost for cost in costs if not cost.is_total]
    partial_label = f"Steps lost or aborted in the {len(partial)} that leave a node alive"
    all_nodes_label = f"Steps lost in the {len(of_all_nodes)} that take all nodes"
    return {
        partial_label: _wasted_steps(partial),
        "The median pause in those": _median_s([cost.pause_s for cost in partial]),
        all_nodes_label: _wasted_steps(of_all_nodes),
    }


def _by_cause(costs: list[Cost]) -> str:
    rows = []
    for kind, cause in KINDS.items():
        if of_kind := [cost for cost in costs if cost.kind == kind]:
            row = (
                cause,
                str(len(of_kind)),
                str(sum(cost.steps_lost for cost in of_kind)),
                str(sum(cost.steps_aborted for cost in of_kind)),
                _median_s([cost.pause_s for cost in of_kind]),
                _median_s([cost.whole_s for cost in of_kind]),
                f"{round(sum(cost.time_lost_s for cost in of_kind))} s",
            )
            rows.append(row)
    head = ("failure", "times", "steps lost", "aborted", "pause", "all are back", "time lost")
    return markdown(head, rows)


def goodput_percent(costs: list[Cost]) -> float:
    """Return the percentage of the measured time that was not lost to failures."""
    seconds = sum(cost.window_s for cost in costs)
    lost_s = sum(cost.time_lost_s for cost in costs)
    return 100 * (1 - lost_s / seconds)


def _goodput(costs: list[Cost]) -> str:
    is_measured = any(cost.window_s for cost in costs)
    return f"{goodput_percent(costs):.0f} %" if is_measured else "unknown"


def _wasted_steps(costs: list[Cost]) -> str:
    return str(sum(cost.steps_lost + cost.steps_aborted for cost in costs))


def _median_s(seconds: list[float]) -> str:
    return f"{statistics.median(seconds):.1f} s" if seconds else "-"


def markdown(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table whose columns line up in a terminal too. The last column is ragged."""
    widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
    # The last column may hold long texts, so it is padded only to the width of its heading.
    widths[-1] = len(head[-1])
    lines = [head, ["-" * width for width in widths], *rows]
    return "".join(
        f"| {' | '.join(map(str.ljust, line, widths, strict=True))} |\n" for line in lines
    )
