"""Compares the figures in the job's log and status with the checker's own measurements.

`everstep campaign` does this to verify the reported pauses, steps, goodput and restarts. The log's
sentences are what is checked here, so this file reads them as a person would.

The checker sees only the ends of steps, on a machine whose speed varies. So for a time or a share
it works out a range in which the truth lies.
"""

import itertools
import math
import re
from collections.abc import Iterator
from typing import NamedTuple

from .checks import Finding, summarize
from .costs import steps_lost, usual_contributors, usual_step_s
from .history import Commit, History
from .records import Failure, Records, Shown

SAYS_TRUE = "The log and the status give true figures"

_OTHERS_CONTINUED = re.compile(r"others went on after ([\d.]+) (ms|s), (\d+) steps lost")
_BEGAN = re.compile(r"the job (?:resumes|begins) at step (\d+)")
# The status has its step from heartbeats, which may be this old.
STATUS_AGE_S = 2.0
# A busy machine stretches a step too. So only this share of a long step's excess, less the slack,
# is certain to be the failure's doing.
CERTAIN_SHARE = 0.5
SLACK_S = 0.3
GOODPUT_SLACK = 0.05
# After these kinds of failure the node's agent restarts its group.
RESTARTING_KINDS = ("process", "exception")
# After these a node may have a new agent or another group, with another count of restarts.
RENEWING_KINDS = ("node", "first-node", "partition", "damage", "everything")


class _Figure(NamedTuple):
    """A figure from the log or the status (`said`), and the range in which it must lie."""

    name: str
    said: float
    least: float
    most: float


def has_figure(line: str) -> bool:
    return bool(_OTHERS_CONTINUED.search(line) or _BEGAN.search(line))


def says_true(history: History, records: Records) -> Finding:
    """Check that each figure of the log and the status lies in the checker's measured range."""
    figures = list(_of_log(history, records)) if history.heads else []
    in_log = len(figures)
    for shown in records.shown:
        figures += _of_status(shown, history, records)
    faults = [
        f"{it.name} is {it.said:.6g}, and the checker measured {it.least:.6g} to {it.most:.6g}"
        for it in figures
        if not it.least <= it.said <= it.most
    ]
    if faults:
        return Finding(SAYS_TRUE, False, summarize(faults))
    if not figures:
        return Finding(SAYS_TRUE, None, "this check needs an es.Manager")
    return Finding(SAYS_TRUE, True, f"{in_log} in the log, {len(figures) - in_log} in the status")


def _of_log(history: History, records: Records) -> Iterator[_Figure]:
    step_s = usual_step_s(history.heads, records.failures)
    ends = [*(failure.at for failure in records.failures[1:]), math.inf]
    for number, (failure, end) in enumerate(zip(records.failures, ends, strict=False), start=1):
        name = f"after failure {number} ({failure.kind}), the log's"
        text = "\n".join(
            it.line
            for it in records.logged
            if failure.at < it.at <= end and it.node != failure.node
        )
        struck = _struck_commits(history, failure)
        if struck and (continued := _OTHERS_CONTINUED.search(text)):
            said_s = float(continued[1]) / (1000 if continued[2] == "ms" else 1)
            most_s = struck[-1].at - struck[0].at + SLACK_S
            # A bad GPU aborts attempts before its group ends, and the log's pause begins only then.
            least_s = 0.0 if failure.kind == "bad-gpu" else _certain_pause_s(struck, step_s)
            yield _Figure(f"{name} pause in s", said_s, round(least_s, 2), round(most_s, 2))
            lost = steps_lost(struck)
            yield _Figure(f"{name} count of lost steps", int(continued[3]), lost, lost)
        resumed = [it for it in history.heads if failure.at < it.at <= end and it.is_resumed]
        began = _BEGAN.search(text)
        if failure.is_total and resumed and began and _counts_alike(history):
            step = resumed[0].number - 1
            yield _Figure(f"{name} first step", int(began[1]), step, step)


def _struck_commits(history: History, failure: Failure) -> list[Commit]:
    """Return the last commit before this failure removed a worker, and the next two.

    The victim's gradients may still reach the first of those two, so the pause may precede either.
    Return [] if no worker has dropped out, or if the failure has not hit a single node.
    """
    if not failure.node or failure.is_total:
        return []
    # Of a sharded model, `history` has only the workers of one part.
    workers = max(len(commit.steps) for commit in history.heads)
    for index, commit in enumerate(history.heads[1:]):
        if failure.at < commit.at <= failure.whole_at and len(commit.steps) < workers:
            return history.heads[index : index + 3]
    return []


def _certain_pause_s(commits: list[Commit], step_s: float) -> float:
    """Return the least time for which the job has paused between two of these commits."""
    gaps = (after.at - before.at for before, after in itertools.pairwise(commits))
    return max(0.0, CERTAIN_SHARE * (max(gaps, default=0.0) - 2 * step_s) - SLACK_S)


def _counts_alike(history: History) -> bool:
    """Return whether the job's steps are the checker's commits.

    They are not if the script has no Manager, has several optimizers, or had a checkpoint before.
    """
    return [commit.steps[0].number for commit in history.heads[:2]] == [1, 2]


def _of_status(shown: Shown, history: History, records: Records) -> Iterator[_Figure]:
    line = [commit for commit in history.main_line if commit.at <= shown.at]
    if not line or not _counts_alike(history):
        return
    certainly_reported = sum(commit.at <= shown.asked_at - STATUS_AGE_S for commit in line)
    # A step commits a moment before the optimizer makes it.
    yield _Figure("the status's step", shown.step, certainly_reported, len(line) + 1)
    if shown.goodput is not None and certainly_reported > 1:
        ranges = [_goodput(it, shown, history, records) for it in (line[:certainly_reported], line)]
        least = round(min(low for low, _ in ranges) - GOODPUT_SLACK, 2)
        most = round(max(high for _, high in ranges) + GOODPUT_SLACK, 2)
        yield _Figure("the status's goodput", shown.goodput, least, most)
    # If the campaign has had to help, it has started agents anew.
    if not records.interventions:
        for node, restarts in shown.restarts.items():
            name = f"the status's count of restarts on {node}"
            yield _Figure(name, restarts, *_restarts(node, records))


def _goodput(
    line: list[Commit], shown: Shown, history: History, records: Records
) -> tuple[float, float]:
    """Return a lower and an upper bound for the goodput over the commits in `line`."""
    step_s = usual_step_s(history.heads, records.failures)
    workers = usual_contributors(history)
    struck = {it for failure in records.failures for it in _struck_commits(history, failure)[1:]}
    least_s = most_s = 0.0
    for before, commit in itertools.pairwise(line):
        share = commit.contributors / workers
        took_s = commit.at - before.at
        least_s += share * min(took_s, step_s)
        # Any other long step may be the script's own doing, such as a validation.
        if commit in struck or commit.is_resumed:
            took_s -= _certain_pause_s([before, commit], step_s)
        most_s += share * took_s
    wall_s = line[-1].at - line[0].at
    # The job counts its first step too, which may compile. The checker cannot see that one begin.
    first_s = max(step_s, shown.wall_s - wall_s)
    return least_s / wall_s, (most_s + first_s) / (wall_s + first_s)


def _restarts(node: str, records: Records) -> tuple[int, int]:
    """Return the least and the most restarts that the groups of this node can have had."""
    least = most = 0
    for count, failure in enumerate(records.failures, start=1):
        if failure.kind in RENEWING_KINDS:
            most = count
            if failure.node == node or failure.is_total:
                least = 0
        elif failure.node == node:
            most += 1
            if failure.kind in RESTARTING_KINDS:
                least += 1
    # A group is also excluded, and restarts, for a NaN that the campaign has not injected.
    excluded = {it.member for it in records.excluded if it.node == node}
    bad_gpus = {it.member for it in records.spoilt if it.is_bad_gpu}
    return least, most + len(excluded - bad_gpus)
