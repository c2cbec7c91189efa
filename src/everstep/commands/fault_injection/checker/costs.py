"""Works out what each failure has cost, in steps and in time.

A `Commit` is one step of the job. `history.heads` lists the commits that the job continued with, in
order of time. If the job makes three steps and then falls back to its checkpoint of step 1, the
heads are 1, 2, 3, 2, 3, ...

Each failure has a *window* of time. The window begins with the last commit before the failure. It
ends where the next failure's window begins, or at the end of the run.

Suppose that a window lasts 20 s, and that the job advances by 45 batches in that time. Undisturbed,
3 workers train on 3 batches in a step. At 1 s a step, they would need 15 s for the 45 batches. So
the failure has cost 5 s. The time of an undisturbed step is measured around each failure, since a
machine's speed drifts.
"""

import collections
import dataclasses
import itertools
import math
import statistics

from .history import Commit, History
from .records import Failure, Records


@dataclasses.dataclass(frozen=True)
class Cost:
    """What one failure has cost."""

    kind: str
    node: str
    # No copy of the weights has survived the failure, so the job may fall back to a checkpoint.
    is_total: bool
    # When the failure began: the job's step, and the seconds since the job's first step.
    step: int
    at_s: float
    window_s: float
    # Committed steps that had to be made again, from a checkpoint.
    steps_lost: int
    # The most steps that any one worker computed and then threw away. Workers on the failed node
    # are not counted.
    steps_aborted: int
    # The longest time without a new highest step. If the job falls back from step 50 to step 40,
    # the pause lasts from step 50 until step 51.
    pause_s: float
    # The time until all workers trained together again.
    whole_s: float
    time_lost_s: float


def usual_step_s(heads: list[Commit], failures: list[Failure]) -> float:
    """Return the median duration of the steps that no failure overlaps, or 0 if there are none."""

    def overlaps_failure(start: float, end: float) -> bool:
        # A failure lasts from `at` until `whole_at`, when all workers train together again.
        return any(failure.at < end and start < failure.whole_at for failure in failures)

    durations = [
        after.at - before.at
        for before, after in itertools.pairwise(heads)
        if not overlaps_failure(before.at, after.at)
    ]
    return statistics.median(durations) if durations else 0.0


def usual_contributors(history: History) -> int:
    """Return how many workers contribute to a step when none is missing."""
    return max((commit.contributors for commit in history.heads), default=1)


def costs_of(history: History, records: Records) -> list[Cost]:
    failures = records.failures
    overall_step_s = usual_step_s(history.heads, failures)
    workers = usual_contributors(history)
    times = [-math.inf, *(failure.at for failure in failures), math.inf]
    costs = []
    # `previous_at` is when the previous failure began, and `next_at` is when the next one begins.
    for previous_at, failure, next_at in zip(times, failures, times[2:], strict=False):
        before = [commit for commit in history.heads if commit.at <= failure.at]
        after = [commit for commit in history.heads if failure.at < commit.at <= next_at]
        # Neighbouring windows share one commit, which leaves no gap between them.
        window = before[-1:] + after
        if not window:
            continue
        first = window[0]
        last = window[-1]
        window_s = last.at - first.at
        nearby = [commit for commit in history.heads if previous_at < commit.at <= next_at]
        # The undisturbed job's time per batch. In one step, each worker trains on one batch.
        batch_s = (usual_step_s(nearby, failures) or overall_step_s) / workers
        useful_s = (last.total_batches - first.total_batches) * batch_s
        aborts_by_worker = collections.Counter(
            (abort.node, abort.pid)
            for abort in records.aborts
            if failure.at < abort.at <= next_at and abort.node != failure.node
        )
        cost = Cost(
            kind=failure.kind,
            node=failure.node,
            is_total=failure.is_total,
            step=first.number,
            at_s=failure.at - history.heads[0].at,
            window_s=window_s,
            steps_lost=steps_lost(window),
            steps_aborted=max(aborts_by_worker.values(), default=0),
            pause_s=_longest_pause_s(window),
            whole_s=failure.whole_at - failure.at,
            time_lost_s=window_s - useful_s,
        )
        costs.append(cost)
    return costs


def steps_lost(heads: list[Commit]) -> int:
    """Return how many steps were undone. The heads 3, 4, 5, 4 have lost two: steps 4 and 5."""
    pairs = itertools.pairwise(heads)
    return sum(max(0, before.number + 1 - after.number) for before, after in pairs)


def _longest_pause_s(window: list[Commit]) -> float:
    highest = window[0]
    longest_s = 0.0
    for commit in window:
        longest_s = max(longest_s, commit.at - highest.at)
        if commit.number > highest.number:
            highest = commit
    return longest_s
