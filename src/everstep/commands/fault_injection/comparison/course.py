"""Runs `everstep campaign` for a script without replica groups: do faults change its result?

The script runs twice undisturbed, to measure the noise, and once with faults. The first run also
shows the script's mode, its length, and where it writes. `Orders` tell a run what to inject.

A run sees all files as read-only, except for the `writable` directories, whose changes stay in
memory. Its processes leave *records*: Began when a rank starts to train, and ReadOnly when a Python
audit hook sees a write to any other directory. If the first run fails after such a write, it is
repeated with that directory writable.
"""

import dataclasses
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from everstep.commands.fault_injection import sandbox
from everstep.commands.fault_injection.comparison import faults
from everstep.commands.fault_injection.comparison.records import (
    Began,
    Orders,
    ReadOnly,
    bad_batches,
)
from everstep.commands.fault_injection.comparison.run import Run
from everstep.commands.fault_injection.plan import AUTOMATIC_GROUPS, NODES_MIN, Plan
from everstep.commands.fault_injection.private_files import expected_directories
from everstep.errors import ConfigError, EverstepError

# With two ranks, the order of a sum does not matter, so a correct script is equal to the bit.
EXACT_RANKS_MAX = 2
# These replace the defaults of a Plan.
DEFAULTS: dict[str, Any] = {"nodes": EXACT_RANKS_MAX, "failures": 3, "run_options": ()}
_READ_ONLY = (
    "If the script has met a read-only file system, pass that directory as --checkpoints, before "
    "the script's name. For a script with replica groups, --run-options '--replica-groups auto' "
    "skips this run."
)


def run(plan: Plan, environ: Mapping[str, str]) -> int | None:
    """Return the exit code, or None if the script is written for replica groups."""
    plan.check_for_any_mode()
    # This starts the whole program again within the sandbox, and returns only in that new process.
    sandbox.enter(environ)
    _print("The script runs to its end without faults. What it writes in this run stays in memory.")
    # The audit hook does not see writes by native code.
    writable = expected_directories(plan)
    first = _run_first(plan, environ, writable)
    if first.has_manager:
        shutil.rmtree(first.folder)
        _print("It has an es.Manager, so it is tested with replica groups.")
        return None

    if plan.replay is not None:
        raise ConfigError("--replay is for scripts with replica groups: leave it out")
    orders = faults.plan_faults(plan, first.records)
    for number, path in enumerate(plan.compare):
        if not first.copy_of(number).exists():
            raise ConfigError(f"--compare: the script has not written {path}")
    _print("It runs again without faults, to show how much of a difference is noise.")
    # DDP adds in another order in the first step of a process. No undisturbed run would show that.
    varies_rounding = plan.nodes * plan.nproc_per_node > EXACT_RANKS_MAX

    def run_undisturbed(name: str, orders: Orders) -> Run:
        undisturbed = Run(plan, name, orders, _print)
        undisturbed.perform(environ, writable)
        if undisturbed.failure:
            raise EverstepError(f"without faults, {undisturbed.failure}. {undisturbed.log_tail()}")
        return undisturbed

    second = run_undisturbed("undisturbed-2", Orders(varies_rounding=varies_rounding))
    _print("It runs with faults.")
    faulty = Run(plan, "faults", orders, _print)
    faulty.perform(environ, writable)
    if (skipped := bad_batches(faulty.records)) and not faulty.failure:
        _print("It runs twice without faults, and without the data of the bad samples' steps.")
        first = run_undisturbed("skipping-1", Orders(skipped=skipped))
        second = run_undisturbed(
            "skipping-2", Orders(skipped=skipped, varies_rounding=varies_rounding)
        )

    # This imports torch, which a campaign with replica groups can do without.
    from everstep.commands.fault_injection.comparison.report import write_report

    is_passed, text = write_report(plan, orders, first, second, faulty)
    _print(f"\n{text}\nThis result and all logs are in {plan.results}")
    return 0 if is_passed else 1


def _run_first(plan: Plan, environ: Mapping[str, str], writable: set[Path]) -> Run:
    """Return a run that has finished or has a Manager. Add to `writable` what it has needed."""
    while True:
        first = Run(plan, "undisturbed-1", Orders(), _print)
        first.perform(environ, writable)
        if first.has_manager or not first.failure:
            return first
        needed = {Path(it.directory) for it in first.records if isinstance(it, ReadOnly)} - writable
        if not needed:
            break
        writable |= needed
        _print(f"It starts again, with a private copy of {', '.join(map(str, sorted(needed)))}.")
    if not any(isinstance(it, Began) for it in first.records):
        # A script for replica groups may need their variables before it makes its Manager.
        grouped = dataclasses.replace(
            plan, run_options=AUTOMATIC_GROUPS, nodes=max(plan.nodes, NODES_MIN)
        )
        trial = Run(grouped, "trial", Orders(), _print)
        trial.perform(environ, writable)
        shutil.rmtree(first.folder if trial.has_manager else trial.folder)
        if trial.has_manager:
            return trial
    refusals = [f"{it} is read-only here: {why}" for it, why in first.read_only.items()]
    heading = f"without faults, {first.failure}. {first.log_tail()}"
    raise EverstepError("\n".join([heading, *refusals, _READ_ONLY]))


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()
