"""Plans the faults that `everstep campaign` injects into a script without replica groups.

The records of an undisturbed run show how many steps the script makes, and when it saves. A *stage*
is the loop of one MemoryCheckpointer, by name, or None without one. A `Place` is a step of a stage.
"""

import itertools
import random
from collections.abc import Sequence

from everstep.commands.fault_injection.comparison.records import (
    Began,
    Ended,
    Fault,
    Orders,
    Place,
    Record,
    Saved,
)
from everstep.commands.fault_injection.plan import ALL_KINDS, Plan
from everstep.errors import ConfigError

PROCESS = "process"
NODE = "node"
EXCEPTION = "exception"
BAD_SAMPLE = "bad-sample"
AFTER_SAVE = "after-save"
STOP = "stop"
DESCRIPTIONS = {
    PROCESS: "a killed process",
    NODE: "a lost node",
    EXCEPTION: "an exception",
    BAD_SAMPLE: "a bad sample",
    AFTER_SAVE: "a kill after the script's first save",
    STOP: "a stop, and a new job",
}
STEPS_PER_FAULT_MIN = 4
# The default interval depends on time, and would give a short test hardly any checkpoint.
CHECKPOINTS_PER_FAULT = 5


def kinds_of(plan: Plan, *, may_skip: bool) -> list[str]:
    """Return the kinds of the `--failures`. `may_skip` says that the script has `max_skips`."""
    usual = [EXCEPTION, NODE, PROCESS] if plan.nodes > 1 else [EXCEPTION, PROCESS]
    possible = [*usual, BAD_SAMPLE] if may_skip else usual
    if BAD_SAMPLE in plan.kinds and not may_skip:
        raise ConfigError(
            f"--kinds {BAD_SAMPLE} needs a script that skips bad data. Pass max_skips=N to "
            "es.MemoryCheckpointer or the trainer's adapter (`everstep help bad-data`)"
        )
    if others := sorted(set(plan.kinds) - {*possible, ALL_KINDS}):
        raise ConfigError(
            f"--kinds: {others[0]!r} is not possible without replica groups, with --nodes "
            f"{plan.nodes}; choose from {', '.join(possible)}"
        )
    return possible if ALL_KINDS in plan.kinds else list(plan.kinds) or usual


def steps_by_stage(records: Sequence[Record]) -> dict[str | None, range]:
    """Return the steps of an undisturbed run, in order."""
    began = {it.place.stage: it.place.step for it in records if isinstance(it, Began)}
    ended = [it.place for it in records if isinstance(it, Ended)]
    return {it.stage: range(began[it.stage] + 1, it.step + 1) for it in ended}


def plan_faults(plan: Plan, records: Sequence[Record]) -> Orders:
    """Return the orders for the run with faults. Raises ConfigError if the script is too short."""
    stages = steps_by_stage(records)
    # Something must be left to train after each fault.
    places = [Place(stage, step) for stage, steps in stages.items() for step in steps[:-1]]
    needed = STEPS_PER_FAULT_MIN * (plan.failures + 2)
    if (total := sum(map(len, stages.values()))) < needed:
        raise ConfigError(
            f"the script has made {total} steps, and the faults need {needed}. Give it more steps. "
            "If it has resumed from an earlier run's checkpoints, hide those with --checkpoints"
        )
    faults = []
    saves = [it.place for it in records if isinstance(it, Saved) and it.place in places[:-1]]
    if saves:
        # One step later, the save is complete on all ranks.
        after_save = places.index(saves[0]) + 1
        faults.append(Fault(AFTER_SAVE, places[after_save]))
        if None in stages:
            # Without a checkpointer, repeated steps are counted too. After an earlier fault, this
            # kill would come before the script has reached its save.
            places = places[after_save:]
    stored = {it.place.stage for it in records if isinstance(it, Began) and it.has_directory}
    if stoppable := [place for place in places if place.stage in stored]:
        faults.append(Fault(STOP, stoppable[len(stoppable) // 2]))

    generator = random.Random(plan.seed)
    may_skip = all(it.max_skips for it in records if isinstance(it, Began))
    kinds = itertools.cycle(kinds_of(plan, may_skip=may_skip))
    for number, kind in enumerate(itertools.islice(kinds, plan.failures)):
        # The last fault comes near the end, since a moving average that was not restored would
        # otherwise converge again.
        share = (number + generator.uniform(0.8, 1.0)) / plan.failures
        faults.append(Fault(kind, places[int(share * (len(places) - 1))]))
    # Each skip may take a step from the training's end, where a later fault would never come.
    if bad_samples := sum(it.kind == BAD_SAMPLE for it in faults):
        last = len(places) - 1 - bad_samples
        faults = [Fault(it.kind, places[min(places.index(it.place), last)]) for it in faults]
    faults.sort(key=lambda fault: places.index(fault.place))
    # An odd interval seldom falls on the end of an epoch.
    checkpoints = CHECKPOINTS_PER_FAULT * max(1, len(faults))
    every_steps = {it: len(stages[it]) // checkpoints | 1 for it in stages if it is not None}
    return Orders(faults=tuple(faults), every_steps=every_steps)
