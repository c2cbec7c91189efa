"""Applies the rules of checks.py to the folder in which a campaign has recorded one run of a job.

Two rules need further training in plain PyTorch (replay.py). The *replay* trains on the job's
committed batches, and should reach its weights. Undisturbed runs should reach a similar loss. A
history's `main_line` has the commits that lead to the last weights, without the lost ones.
"""

import concurrent.futures
import dataclasses
import statistics
from pathlib import Path

from . import checks
from .costs import Cost, costs_of, usual_contributors, usual_step_s
from .exact import UNDISTURBED_FOLDERS, is_exact
from .figures import says_true
from .history import batches_of, history_of
from .recipe import Recipe
from .records import read

UNDISTURBED_RUNS = 3
# A curve of the validation loss has about this many points.
VALIDATIONS = 12
# The undisturbed runs shuffle their samples with consecutive seeds, from this one on.
FIRST_SEED = 1000


@dataclasses.dataclass
class Retraining:
    """The results of the replay and of the undisturbed runs. It is empty until they have run."""

    # By step: the distance between the replay's weights and the job's, divided by how far the
    # weights have moved since the last comparison.
    errors: dict[int, float] = dataclasses.field(default_factory=dict)
    # The validation loss is measured after each of `steps`. `losses` has the job's values, and
    # `undisturbed` has one such list for each undisturbed run.
    steps: list[int] = dataclasses.field(default_factory=list)
    losses: list[float] = dataclasses.field(default_factory=list)
    undisturbed: list[list[float]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True)
class Point:
    """The job at one of its commits."""

    at_s: float
    step: int
    # The progress in steps of full size. A step to which two of three workers contribute adds 2/3.
    full_steps: float
    loss: float | None


@dataclasses.dataclass(frozen=True)
class RunResult:
    """What the checker has found in one contender's run."""

    findings: list[checks.Finding]
    usual_step_s: float
    costs: list[Cost]
    retraining: Retraining
    curve: list[Point]

    @property
    def is_passed(self) -> bool:
        # `holds` is None for a rule that was not checked, which does not fail the run.
        return all(finding.holds is not False for finding in self.findings)


def check_run(folder: Path, retraining: Retraining) -> RunResult:
    records = read(folder)
    # Each part of a sharded model has a history of its own. Part 0 has one even without any steps.
    parts = [
        history_of([step for step in records.steps if step.part == part])
        for part in sorted({0, *(step.part for step in records.steps)})
    ]
    history = parts[0]
    costs = costs_of(history, records)
    dataset_size = records.batches[0].dataset_size if records.batches else 0
    if len(parts) > 1:
        # `history` has only the workers that hold part 0, and so lacks the batches of all others.
        samples = checks.Finding(checks.SAMPLES_ONCE, None, "the model is sharded")
    else:
        line = history.main_line
        samples = checks.samples_once(batches_of(line, records), dataset_size, line)
    findings = [
        checks.recovers(records),
        checks.keeps_steps(history, records, costs),
        checks.equal_weights(parts),
        samples,
        checks.replays(retraining.errors),
        checks.learns(retraining.losses, retraining.undisturbed),
        checks.no_leak(records.usages),
    ]
    # Only a job with `exact=True` records sketches, which are small summaries of its weights.
    if any(step.sketch for step in records.steps):
        others = sorted(folder.glob(UNDISTURBED_FOLDERS.format(nodes="*")))
        findings.append(is_exact(records.steps, [read(other).steps for other in others]))
    # Compare the figures in the logs and in `everstep status` with the checker's own measurements.
    if records.logged or records.shown:
        findings.append(says_true(history, records))
    # These are the backward passes into which the campaign has injected a NaN.
    if records.spoilt:
        findings += [checks.skips_bad_samples(records), checks.excludes_bad_gpus(records)]
    workers = usual_contributors(history)
    curve = []
    # `heads` has each commit that was once the job's newest, including those that were lost later.
    for commit in history.heads:
        losses = [step.loss for step in commit.steps if step.loss is not None]
        at_s = round(commit.at - history.heads[0].at, 3)
        loss = round(statistics.fmean(losses), 4) if losses else None
        full_steps = round(commit.total_batches / workers, 2)
        curve.append(Point(at_s, commit.number, full_steps, loss))
    return RunResult(
        findings, usual_step_s(history.heads, records.failures), costs, retraining, curve
    )


def retrain(
    folder: Path, recipe: Recipe, pool: concurrent.futures.Executor, *, runs: int
) -> Retraining:
    """Replay the run, and train `runs` times undisturbed with the samples in other orders."""
    from .replay import replay, undisturbed

    records = read(folder)
    commits = history_of([step for step in records.steps if step.part == 0]).main_line
    # The workers have saved their weights after some of the steps, in files named by the digest.
    files = {commit.number: folder / "weights" / commit.weights for commit in commits}
    weight_files = {number: file for number, file in files.items() if file.exists()}
    if not weight_files or not records.batches:
        return Retraining()
    # After the last saved weights there is nothing to compare with, so the replay ends there.
    batches = batches_of(commits, records)[: max(weight_files)]
    validation_steps = _spread_out(sorted(weight_files)) if runs else []
    sizes = [[len(batch) for batch in of_step] for of_step in batches]

    replayed = pool.submit(replay, recipe, batches, weight_files, validation_steps)
    dataset_size = records.batches[0].dataset_size
    others = [
        pool.submit(undisturbed, recipe, FIRST_SEED + run, dataset_size, sizes, validation_steps)
        for run in range(runs)
    ]
    # The replay measures `losses` on the weights that the job has saved, not on its own weights.
    errors, losses = replayed.result()
    return Retraining(errors, validation_steps, losses, [other.result() for other in others])


def _spread_out(steps: list[int]) -> list[int]:
    """Return about VALIDATIONS of the sorted steps, evenly spaced and including the last one."""
    stride = max(1, len(steps) // VALIDATIONS)
    return sorted(steps[::-stride])
