"""Compares the systems over the rounds of `make campaign`, from each round's results.json."""

import json
import statistics
from collections.abc import Sequence
from pathlib import Path

import msgspec

from everstep.commands.fault_injection import table
from everstep.commands.fault_injection.checker.costs import Cost

ABOUT_WRONG_RESULTS = (
    "Each round's directory has its checks. Our scripts for the rivals resume with `torch.load`, "
    "which accepts a damaged checkpoint. Wrong results after that fault are not the rivals' own.\n"
)


def summary(directories: Sequence[Path]) -> str:
    """Return a table with each system's goodput in each round, its spread, and the totals."""
    rounds = [json.loads((it / "results.json").read_text())["runs"] for it in directories]
    names = list(dict.fromkeys(name for runs in rounds for name in runs))
    columns: dict[str, dict[str, str]] = {name: {} for name in names}
    compared: dict[str, list[list[Cost]]] = {name: [] for name in names}
    for number, runs in enumerate(rounds, start=1):
        # A round is compared on the faults that every system has met in it.
        count = min(len(runs[name]["costs"]) if name in runs else 0 for name in names)
        label = f"Goodput in round {number}, {count} faults (a usual step)"
        for name in names:
            if count == 0:
                columns[name][label] = "not compared"
                continue
            costs = msgspec.convert(runs[name]["costs"][:count], list[Cost])
            compared[name].append(costs)
            step_s = runs[name]["usual_step_s"]
            columns[name][label] = f"{table.goodput_percent(costs):.0f} % ({step_s:.2f} s)"
    for name in names:
        if compared[name]:
            columns[name] |= _totals(compared[name])
    rows = [(label, *(columns[name][label] for name in names)) for label in columns[names[0]]]
    return f"{table.markdown(('', *names), rows)}\n{ABOUT_WRONG_RESULTS}"


def _totals(rounds: list[list[Cost]]) -> dict[str, str]:
    goodputs = [table.goodput_percent(costs) for costs in rounds]
    spread = f"{min(goodputs):.0f} / {statistics.median(goodputs):.0f} / {max(goodputs):.0f} %"
    all_costs = [cost for costs in rounds for cost in costs]
    return {"Goodput: minimum / median / maximum": spread, **table.losses(all_costs)}
