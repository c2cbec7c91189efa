"""Works out what each failure has cost, in steps and in time.

A failure's *window* lasts until the next one begins. The time that it has cost is the window's
length, less the time in which an undisturbed job would have done the work that the window has kept.
The speed of that job is taken from the steps around the failure, since a machine's speed drifts.

A `Commit` is one step of the job. `history.heads` lists, in order of time, each commit that was
once the job's newest. That includes those which a fall back to a checkpoint has undone.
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
    kind: str
    node: str
    # No copy of the weights has survived the failure, so the job may fall back to a checkpoint.
    is_total: bool
    # The job's step when the failure began, and the seconds since its first step.
    step: int
    at_s: float
    window_s: float
    # Committed steps that had to be made again, from a checkpoint.
    steps_lost: int
    # Steps that a node without a failure computed, and then threw away.
    steps_aborted: int
    # The longest time until the job came beyond the highest step that it had reached.
    pause_s: float
    # The time until all workers trained together again.
    whole_s: float
    time_lost_s: float


def usual_step_s(heads: list[Commit], failures: list[Failure]) -> float:
    """Return the median time of those of these steps that lie outside the failures, or else 0."""

    def overlaps_failure(start: float, end: float) -> bool:
        return any(failure.at < end and start < failure.whole_at for failure in failures)

    durations = [
        after.at - before.at
        for before, after in itertools.pairwise(heads)
        if not overlaps_failure(before.at, after.at)
    ]
    return statistics.median(durations) if durations else 0.0


def usual_contributors(history: History) -> int:
    return max((commit.contributors for commit in history.heads), default=1)


def costs_of(history: History, records: Records) -> list[Cost]:
    failures = records.failures
    overall_step_s = usual_step_s(history.heads, failures)
    workers = usual_contributors(history)
    times = [-math.inf, *(failure.at for failure in failures), math.inf]
    costs = []
    for previous_at, failure, end in zip(times, failures, times[2:], strict=False):
        # A window runs from commit to commit, so that the windows add up to the whole run. It
        # begins with the last commit before the failure, if there is one.
        before = [commit for commit in history.heads if commit.at <= failure.at]
        after = [commit for commit in history.heads if failure.at < commit.at <= end]
        window = before[-1:] + after
        if not window:
            continue
        first = window[0]
        last = window[-1]
        window_s = last.at - first.at
        nearby = [commit for commit in history.heads if previous_at < commit.at <= end]
        # The time that an undisturbed job needs for one worker's batch.
        batch_s = (usual_step_s(nearby, failures) or overall_step_s) / workers
        useful_s = (last.total_batches - first.total_batches) * batch_s
        aborts_by_worker = collections.Counter(
            (abort.node, abort.pid)
            for abort in records.aborts
            if failure.at < abort.at <= end and abort.node != failure.node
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
    """Return how many steps were undone. Without a loss, each commit's number is one higher."""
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
