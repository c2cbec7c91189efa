"""Compares the cost of a kill between this checkout, another checkout and torchft.

    python bench/replica_groups/kills.py [--turns 6] [--kills 5] [--against DIR] [--with torchft] [--json]

The contenders take turns, so that a change in the machine's speed affects them alike. In each turn
one starts the job of `recovery.py --groups 3 --agents`, and has `--kills` of its workers killed at
random moments. The table has the milliseconds that recovery.py explains, and these:

    usual_step     a step before the kill
    survivors_cpu  the CPU time of both survivors and their agents, from the kill to "without_it"
    agent_cpu      that of the killed worker's agent
    restart_cpu    that of the worker which replaces the killed one

The exit code is 1 if this checkout has lost a step.
"""

import argparse
import collections
import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from rivals.rival import python as rivals_python
from rivals.rival_recovery import rival_training
from workers.figures import cell, mean_and_margin, spread
from workers.groups import STEPS_BETWEEN, Group, Groups, training
from workers.job import Job, Report, report
from workers.machine_load import OtherLoad, cpu_s_of_tree, describe

ROOT = Path(__file__).resolve().parents[2]
GROUPS = 3
OURS = "this checkout"
PATIENCE_PER_KILL_S = 300.0


def kill_one(groups: Groups, *, is_rival: bool) -> Group:
    """Kill a random worker, report what that has cost, and return its group."""
    groups.until_whole()
    commits = groups.members[0].commits
    step_s = (commits[-1]["at"] - commits[-1 - STEPS_BETWEEN]["at"]) / STEPS_BETWEEN
    groups.clear()
    groups.lost = 0
    # `Job.pause` tends to return when a report arrives, which is at the end of a step.
    time.sleep(groups.rng.uniform(0, 2 * step_s))
    victim = groups.take_victim()
    roots = [victim.process.pid, *(it.process.pid for it in groups.members.values())]
    before = {pid: used for root in roots for pid, used in cpu_s_of_tree(root).items()}
    killed_at = time.monotonic()
    if is_rival:
        victim.process.kill()
    else:
        victim.kill_worker()
    groups.until_survivors_continue()
    of_victim, *of_survivors = (
        {pid: 1e3 * (used - before.get(pid, 0.0)) for pid, used in cpu_s_of_tree(root).items()}
        for root in roots
    )
    if is_rival:
        times = groups.commits_after(killed_at)
    else:
        times = groups.times_after(killed_at)
        times["survivors_cpu"] = sum(sum(tree.values()) for tree in of_survivors)
        times["agent_cpu"] = of_victim[victim.process.pid]
        times["restart_cpu"] = sum(used for pid, used in of_victim.items() if pid not in before)
    times["usual_step"] = 1e3 * step_s
    report("kill", killed_at=killed_at, ms=times, lost=groups.lost)
    return victim


def bring_back(groups: Groups, victim: Group) -> None:
    """Wait for the restart. Its imports take most of the benchmark's time, so they get a core."""
    cores = os.sched_getaffinity(0)
    survivors = [it.worker_pid or it.process.pid for it in groups.members.values()]
    bind(survivors, {min(cores)})
    reports = groups.bring_back(victim).reports
    groups.job.until(lambda: any(it["event"] == "step" for it in reports), "it has restarted")
    bind(survivors, cores)


def bind(pids: list[int], cores: set[int]) -> None:
    """Bind all threads of these processes, including those that start meanwhile."""
    bound: set[str] = set()
    while threads := {it for pid in pids for it in os.listdir(f"/proc/{pid}/task")} - bound:
        for thread in threads:
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), cores)
        bound |= threads


def play_turn(kills: int, seed: int, *, is_rival: bool) -> None:
    job = rival_training(GROUPS, seed) if is_rival else training(GROUPS, seed, has_agents=True)
    with job as groups:
        victim = kill_one(groups, is_rival=is_rival)
        for _ in range(kills - 1):
            bring_back(groups, victim)
            victim = kill_one(groups, is_rival=is_rival)


def run_turn(name: str, checkout: Path, kills: int, seed: int) -> list[Report]:
    """Play a turn in a new process, so that the lighthouse is also that of the checkout."""
    command = [sys.executable, __file__, f"--kills={kills}", f"--play-turn={seed}"]
    if name == "torchft":
        command.append("--with=torchft")
    with Job(kills * PATIENCE_PER_KILL_S) as job:
        turn = job.launch(name, command, {"PYTHONPATH": str(checkout.resolve() / "src")})
        job.until_done(turn)
    return turn.reports


def show(name: str, kills: list[Report]) -> None:
    lost = sum(it["lost"] > 0 for it in kills)
    print(f"{name}: {len(kills)} kills, of which {lost} lost a step")
    for column in kills[0]["ms"]:
        values = [it["ms"][column] for it in kills]
        mean, margin = mean_and_margin(values)
        print(f"  {column:<14}{cell(spread(values)):>26}   mean {mean:.1f} ± {margin:.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--turns", type=int, default=6)
    parser.add_argument("--kills", type=int, default=5, help="in each turn")
    parser.add_argument("--against", type=Path, metavar="DIR", help="a checkout of 0.5.0 or later")
    parser.add_argument("--with", dest="rival", choices=["torchft"])
    parser.add_argument("--seed", type=int, default=0, help="of the first turn")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--play-turn", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.play_turn is not None:
        # The turn must stop its job if the benchmark is interrupted.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        play_turn(options.kills, options.play_turn, is_rival=bool(options.rival))
        return
    if options.turns < 1 or options.turns * options.kills < 2:
        parser.error("--turns and --kills must be positive, and make at least 2 kills in all")
    checkouts = {OURS: ROOT}
    if options.against:
        if not (options.against / "src" / "everstep").is_dir():
            parser.error(f"--against: {options.against} has no src/everstep")
        checkouts[str(options.against.resolve())] = options.against
    if options.rival:
        rivals_python()
        checkouts["torchft"] = ROOT

    load = OtherLoad()
    found: dict[str, list[Report]] = {name: [] for name in checkouts}
    order = collections.deque(checkouts)
    for seed in range(options.seed, options.seed + options.turns):
        for name in order:
            found[name] += run_turn(name, checkouts[name], options.kills, seed)
        order.rotate()
    if options.json:
        print(json.dumps({"benchmark": "kills", "kills": found, "load": load.percent()}))
    else:
        for name, kills in found.items():
            show(name, kills)
        print(describe(load.percent()))
    sys.exit(any(it["lost"] for it in found[OURS]))


if __name__ == "__main__":
    main()
