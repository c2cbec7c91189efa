"""Applies all of the judge's rules to the folder of one run."""

import concurrent.futures
import dataclasses
import statistics
from pathlib import Path

from . import checks
from .costs import Cost, costs_of, usual_contributors, usual_step_s
from .history import batches_of, history_of
from .recipe import Recipe
from .records import read

UNDISTURBED_RUNS = 3
# A curve of the validation loss has about this many points.
VALIDATIONS = 12


@dataclasses.dataclass
class Retraining:
    """What the replay and the undisturbed runs have come to."""

    # The replay's error after some steps.
    errors: dict[int, float] = dataclasses.field(default_factory=dict)
    # The validation loss after each of these steps, of the job and of each other run.
    steps: list[int] = dataclasses.field(default_factory=list)
    losses: list[float] = dataclasses.field(default_factory=list)
    undisturbed: list[list[float]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True)
class Point:
    """The job at one of its commits."""

    at_s: float
    step: int
    # The steps of all workers together that make up the same work.
    full_steps: float
    loss: float | None


@dataclasses.dataclass(frozen=True)
class Verdict:
    findings: list[checks.Finding]
    usual_step_s: float
    costs: list[Cost]
    retraining: Retraining
    curve: list[Point]

    @property
    def is_passed(self) -> bool:
        return all(finding.holds is not False for finding in self.findings)


def judge(folder: Path, retraining: Retraining) -> Verdict:
    records = read(folder)
    parts = [
        history_of([step for step in records.steps if step.part == part])
        for part in sorted({0, *(step.part for step in records.steps)})
    ]
    history = parts[0]
    costs = costs_of(history, records)
    dataset_size = records.batches[0].dataset_size if records.batches else 0
    # The history is that of the first part, whose workers do not see all samples.
    batches = batches_of(history.line, records) if len(parts) == 1 else []
    findings = [
        checks.recovers(records),
        checks.keeps_steps(history, records, costs),
        checks.equal_weights(parts),
        checks.samples_once(batches, dataset_size),
        checks.replays(retraining.errors),
        checks.learns(retraining.losses, retraining.undisturbed),
        checks.no_leak(records.usages),
    ]
    workers = usual_contributors(history)
    curve = []
    for commit in history.heads:
        losses = [step.loss for step in commit.steps if step.loss is not None]
        at_s = round(commit.at - history.heads[0].at, 3)
        loss = round(statistics.fmean(losses), 4) if losses else None
        curve.append(Point(at_s, commit.number, round(commit.work / workers, 2), loss))
    return Verdict(findings, usual_step_s(history, records.failures), costs, retraining, curve)


def retrain(
    folder: Path, recipe: Recipe, pool: concurrent.futures.Executor, *, runs: int
) -> Retraining:
    """Replay the run, and train `runs` times undisturbed with the samples in other orders."""
    from .replay import replay, undisturbed

    records = read(folder)
    line = history_of([step for step in records.steps if step.part == 0]).line
    files = {commit.number: folder / "weights" / commit.weights for commit in line}
    kept = {number: file for number, file in files.items() if file.exists()}
    if not kept or not records.batches:
        return Retraining()
    batches = batches_of(line, records)[: max(kept)]
    validated = sorted(kept)[:: -max(1, len(kept) // VALIDATIONS)][::-1] if runs else []
    sizes = [[len(batch) for batch in of_step] for of_step in batches]

    replayed = pool.submit(replay, recipe, batches, kept, validated)
    dataset_size = records.batches[0].dataset_size
    others = [
        pool.submit(undisturbed, recipe, 1000 + run, dataset_size, sizes, validated)
        for run in range(runs)
    ]
    errors, losses = replayed.result()
    return Retraining(errors, validated, losses, [other.result() for other in others])
