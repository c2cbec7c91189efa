"""SIGKILL of one of N replica groups; it restarts and rejoins before the next kill.

    python bench/replica_groups/recovery.py [--kills 20] [--groups 3 5] [--in PHASE ...] [--agents] [--device cuda]
                             [--with torchft] [--json]

At random moments, or in the named phases of a step (`--in all`: each in turn). Trains the demo's GPT. Prints
milliseconds from the kill, min / median / max over the kills, each the slowest survivor's:

    next commit   the survivors' next commit, whatever it was: what the loop feels
    seen          the first survivor's collective fails, or the lighthouse hears of the death
    notified      the last survivor has the notice of the failure round
    granted       ... the grant, which says how the step continues
    reconfigured  ... the new group, after its barrier
    without it    ... a commit made without the victim

and the seconds from a victim's restart to its first commit. `lost`: steps that a survivor computed and that did not
commit; `moved`: transfers of state to survivors. `--with torchft` kills groups of the rival's job as well.
`--agents` adds rows for groups under `everstep run`, whose agents report a death before its sockets close.
The exit code is 1 if Everstep has lost a step.
"""

import argparse
import datetime
import json
import os
import platform
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
from rivals.rival import python as rivals_python
from workers.figures import cell, spread
from workers.groups import Groups, training
from workers.training_worker import POINTS

COLUMNS = ("next_commit", "seen", "notified", "granted", "reconfigured", "without_it")


def measure(
    size: int, kills: int, seed: int, points: Sequence[str], device: str, has_agents: bool
) -> list[dict[str, Any]]:
    """One row for each point ("random": SIGKILL from outside at a random moment)."""
    rows = []
    with training(size, seed, ["--device", device], has_agents) as groups:
        for point in points:
            found: dict[str, list[float]] = {name: [] for name in (*COLUMNS, "rejoin_s")}
            groups.lost = groups.moved = 0
            for _ in range(kills):
                times = kill_one(groups, point)
                for name, values in found.items():
                    values.append(times[name])
            row: dict[str, Any] = {
                "groups": size,
                "agents": has_agents,
                "point": point,
                "kills": kills,
                "lost": groups.lost,
            }
            row["moved"] = groups.moved
            rows.append(row | {name: spread(values) for name, values in found.items()})
    return rows


def kill_one(groups: Groups, point: str) -> dict[str, float]:
    groups.until_whole()
    groups.clear()
    if point == "random":
        groups.job.pause(groups.rng.uniform(0.0, 0.15))
        victim = groups.take_victim()
        fault_at = time.monotonic()
        victim.kill_worker()
    else:
        victim = groups.take_victim()
        victim.process.order(f"die {point} 0")
        groups.job.until(
            lambda: any(r["event"] == "died" for r in victim.reports), "the victim dies"
        )
        fault_at = next(r["at"] for r in victim.reports if r["event"] == "died")
    groups.until_survivors_continue()
    times = groups.times_after(fault_at)
    rejoined = groups.bring_back(victim)
    groups.job.until(lambda: bool(rejoined.commits), "it comes back")
    return times | {"rejoin_s": rejoined.commits[0]["at"] - rejoined.started_at}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--groups", type=int, nargs="+", default=[3, 5])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--in",
        dest="points",
        nargs="+",
        choices=[*POINTS, "all"],
        metavar="PHASE",
        default=["random"],
        help=f"kill --kills times in each of: {', '.join(POINTS)}",
    )
    parser.add_argument("--agents", action="store_true", help="also measure under `everstep run`")
    devices.add_option(parser)
    parser.add_argument(
        "--with", dest="rival", choices=["torchft"], help="measure it in the same run"
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.rival:
        rivals_python()
    points = POINTS if "all" in options.points else options.points
    rows = [
        row
        for groups in options.groups
        for has_agents in ([False, True] if options.agents else [False])
        for row in measure(groups, options.kills, options.seed, points, options.device, has_agents)
    ]
    result: dict[str, Any] = {"benchmark": "recovery", "rows": rows}
    if options.rival:
        from rivals.rival_recovery import measure_rival

        result["torchft"] = [
            measure_rival(groups, options.kills, options.seed) for groups in options.groups
        ]
    if options.json:
        print(json.dumps(result))
    else:
        show(result)
    sys.exit(any(row["lost"] for row in rows))


def show(result: dict[str, Any]) -> None:
    print(
        f"{datetime.date.today()}, {platform.machine()}, {os.cpu_count()} cores; {' '.join(sys.argv)}"
    )
    names = (*COLUMNS, "rejoin_s")
    print(
        f"{'agents':>6} {'groups':>6} {'killed in':>10} {'kills':>5} {'lost':>4} {'moved':>5}  "
        + "  ".join(f"{n:>20}" for n in names)
    )
    for row in result["rows"]:
        cells = "  ".join(f"{cell(row[name]):>20}" for name in names)
        head = f"{row['groups']:>6} {row['point']:>10} {row['kills']:>5} {row['lost']:>4} {row['moved']:>5}"
        print(f"{'yes' if row['agents'] else 'no':>6} {head}  {cells}")
    for row in result.get("torchft", []):
        print(
            f"torchft {row['groups']} groups: next commit {cell(row['next_commit'])} ms; {row['note']}"
        )


if __name__ == "__main__":
    main()
