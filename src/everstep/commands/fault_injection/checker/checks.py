"""The checker's rules. Each function checks one claim about a run, and says what it has found.

A History (history.py) has the job's committed steps. Its `heads` are the steps by which the job has
advanced, including those that it lost later.

The campaign emulates a bad sample or a bad GPU by making a backward pass give NaN. `records.spoilt`
lists those passes. A step `is_ruined` if such a NaN has reached the weights.
"""

import collections
import dataclasses
import statistics
from collections.abc import Sequence

from .costs import Cost, steps_lost
from .history import Commit, History
from .records import GroupExcluded, Records, Spoilt, Usage

# A replay's *error* is the distance between its weights and the job's, divided by how far the
# weights have moved since the last comparison. Rounding stays far below this limit, and one wrong
# batch among 300 is above it.
REPLAY_ERROR_MAX = 0.005
# The samples of a failed worker come later, so the ends of two epochs may overlap by some steps.
OVERLAP_STEPS = 3
# The validation loss may differ by this fraction even if the undisturbed runs all agree exactly.
LOSS_MARGIN = 0.02
# A worker may use GROWTH_MAX times the memory and descriptors that the largest worker had at its
# first measurement, and DESCRIPTORS_SLACK descriptors more. The same holds for launchers. The
# largest one sets the limit because any process may take over a duty later, and rightly grow: one
# worker saves the checkpoints, and one launcher leads the others.
GROWTH_MAX = 1.5
DESCRIPTORS_SLACK = 16
FAULTS_SHOWN = 3
_NEEDS_REPLAY = "this check needs --replay and note_batch(), and runs after the last fault"
_NEEDS_SOURCE = (
    "the script has its own loader, so a bad batch is neither retried nor reported. Load the "
    "batches from es.DistributedSampler or es.ShardedLoader"
)
_IS_RUINED = "the NaN has reached the weights"


@dataclasses.dataclass(frozen=True)
class Finding:
    """The result of checking one claim about a run."""

    claim: str
    # None means that it was not checked. `detail` then says what the check needs.
    holds: bool | None
    detail: str


RECOVERS = "The job recovers without help"
KEEPS_STEPS = "No step is lost while a node lives"
EQUAL_WEIGHTS = "All workers hold the same weights"
SAMPLES_ONCE = "Each sample counts once in an epoch"
REPLAYS = "The weights are those of a plain replay"
LEARNS = "The validation loss is that of undisturbed runs"
NO_LEAK = "Memory and descriptors do not grow"
SKIPS_BAD = "Only batches with a bad sample are skipped"
EXCLUDES_BAD = "Only groups with a bad GPU are excluded"

# A run that breaks a claim in RESULTS has trained something other than it should have.
RESULTS = (EQUAL_WEIGHTS, SAMPLES_ONCE, REPLAYS)


def recovers(records: Records) -> Finding:
    if records.interventions:
        return Finding(
            RECOVERS,
            False,
            summarize([intervention.what for intervention in records.interventions]),
        )
    return Finding(RECOVERS, True, f"from {len(records.failures)} failures")


def keeps_steps(history: History, records: Records, costs: list[Cost]) -> Finding:
    faults = []
    for number, (failure, cost) in enumerate(zip(records.failures, costs, strict=False), start=1):
        name = f"failure {number} ({failure.kind})"
        # `cost.step` is the job's step when the failure began. Only if all nodes fail (`is_total`)
        # may the job lose steps, and only back to a checkpoint.
        has_lost_all_steps = cost.steps_lost >= cost.step
        if cost.steps_lost and not failure.is_total:
            faults.append(f"{name} has lost {cost.steps_lost} steps")
        elif has_lost_all_steps and failure.has_checkpoint:
            faults.append(f"after {name} the job began at step 0, and not at a checkpoint")
    # Each cost covers the time from its failure until the next failure, or until the run's end. So
    # only the time before the first failure is in no cost.
    lost = sum(cost.steps_lost for cost in costs)
    if unexplained := steps_lost(history.heads) - lost:
        faults.append(f"{unexplained} steps were lost before the first failure")
    if faults:
        return Finding(KEEPS_STEPS, False, summarize(faults))
    without_survivor = sum(failure.is_total for failure in records.failures)
    count = len(records.failures)
    detail = f"a node survived in {count - without_survivor} of {count} failures"
    if without_survivor:
        detail += f"; when none did, the job lost {lost} steps in total"
    return Finding(KEEPS_STEPS, True, detail)


def equal_weights(parts: list[History]) -> Finding:
    """Check that no workers have diverged, or have resumed from weights that the job never had.

    `parts` has one History for each part of a sharded model, or one for a whole model.
    """
    faults = []
    for history in parts:
        for commit in history.diverged:
            nodes = " and ".join(sorted({step.node for step in commit.steps}))
            faults.append(f"{nodes} had different weights after step {commit.number}")
        faults += [
            f"step {commit.number} began with weights that the job never had"
            for commit in history.heads
            if commit.has_unknown_origin
        ]
    if faults:
        return Finding(EQUAL_WEIGHTS, False, summarize(faults))
    return Finding(EQUAL_WEIGHTS, True, f"after each of {len(parts[0].main_line)} steps")


def samples_once(
    batches: list[list[list[int]]], dataset_size: int, commits: Sequence[Commit] = ()
) -> Finding:
    """Check that each epoch has every sample exactly once. Epochs may overlap at their ends.

    `batches` has for each step a list of batches, each of which is a list of sample indices.
    `commits` are the same steps. A sample that they name as skipped counts as if it had come.
    """
    trained = sum(len(batch) for of_step in batches for batch in of_step)
    if not trained:
        return Finding(SAMPLES_ONCE, None, "the script does not call note_batch()")
    named = {step: commit.skipped for step, commit in enumerate(commits)}
    stream = [
        (step, sample)
        for step, of_step in enumerate(batches)
        for batch in (named.get(step, []), *of_step)
        for sample in batch
    ]
    samples_per_step = max(sum(map(len, of_step)) for of_step in batches)
    overlap = OVERLAP_STEPS * samples_per_step
    counts: collections.Counter[int] = collections.Counter()
    repeated = set()
    skipped: set[int] = set()
    for position, (step, sample) in enumerate(stream):
        # Suppose the dataset has 50 samples, and `overlap` is 3. Then every sample must have come
        # once before position 53, twice before position 103, and so on.
        epochs, offset = divmod(position - overlap, dataset_size)
        if offset == 0:
            # Samples that are *set aside* wait for a group to rejoin, and may be late. If they
            # never come, the end of a later epoch shows that.
            recent = commits[max(0, step - OVERLAP_STEPS) : step + 1]
            due = epochs - 1 if any(commit.has_set_aside for commit in recent) else epochs
            skipped.update(it for it in range(dataset_size) if counts[it] < due)
        # And a sample may come for the second time from position 47 on, for the third from 97 on.
        next_epoch_start = counts[sample] * dataset_size
        if position + overlap < next_epoch_start:
            repeated.add(sample)
        counts[sample] += 1
    if repeated or skipped:
        detail = f"{len(repeated)} samples were repeated too early, and {len(skipped)} were skipped"
        return Finding(SAMPLES_ONCE, False, detail)
    detail = f"{trained} samples in {len(stream) / dataset_size:.1f} epochs"
    if len(stream) > trained:
        detail += f", and {len(stream) - trained} reported as skipped"
    return Finding(SAMPLES_ONCE, True, detail)


def skips_bad_samples(records: Records) -> Finding:
    bad = {it.sample for it in records.spoilt if not it.is_bad_gpu}
    skips = {(skip.step, *skip.samples): skip for skip in records.skips}.values()
    faults = [
        f"step {skip.step} has skipped a good batch, which {skip.why}"
        for skip in skips
        if bad.isdisjoint(skip.samples)
    ]
    if faults:
        return Finding(SKIPS_BAD, False, summarize(faults))
    # A sample has no name if it comes from the script's own loader.
    if "" in bad:
        return Finding(SKIPS_BAD, None, _NEEDS_SOURCE)
    if any(step.is_ruined for step in records.steps):
        return Finding(SKIPS_BAD, None, _IS_RUINED)
    if unnamed := bad.difference(*(skip.samples for skip in skips)):
        detail = (
            f"{len(unnamed)} of {len(bad)} bad samples were not reported as skipped, for example "
            "because a GradScaler or the script handles the NaN"
        )
        return Finding(SKIPS_BAD, None, detail)
    return Finding(SKIPS_BAD, True, f"{len(skips)} skips for {len(bad)} bad samples")


def excludes_bad_gpus(records: Records) -> Finding:
    def member_of(record: Spoilt | GroupExcluded) -> tuple[int, str]:
        # Member ids are reused once all nodes have restarted. So pair each with the number of
        # failures before the record.
        return sum(failure.at < record.at for failure in records.failures), record.member

    bad = {member_of(it) for it in records.spoilt if it.is_bad_gpu}
    node_of = {member_of(it): it.node for it in records.excluded}
    faults = [
        f"a healthy group on {node} was excluded"
        for member, node in node_of.items()
        if member not in bad
    ]
    if faults:
        return Finding(EXCLUDES_BAD, False, summarize(faults))
    if any(step.is_ruined for step in records.steps):
        return Finding(EXCLUDES_BAD, None, _IS_RUINED)
    return Finding(EXCLUDES_BAD, True, f"{len(node_of)} excluded for {len(bad)} bad GPUs")


def replays(errors: dict[int, float]) -> Finding:
    # `errors` maps a step to the replay's distance from the job there (see REPLAY_ERROR_MAX).
    if not errors:
        return Finding(REPLAYS, None, _NEEDS_REPLAY)
    # An error that is NaN fails this test too.
    wrong = [number for number, error in errors.items() if not error <= REPLAY_ERROR_MAX]
    if wrong:
        faults = [f"off by {errors[number]:.1e} at step {number}" for number in wrong]
        return Finding(REPLAYS, False, summarize(faults))
    worst = f"off by at most {max(errors.values()):.1e} of their total change"
    return Finding(REPLAYS, True, f"{worst} in {len(errors)} comparisons, up to step {max(errors)}")


def learns(losses: list[float], undisturbed: list[list[float]]) -> Finding:
    """Compare the last validation loss with those of the undisturbed runs.

    The job's loss cannot be required to lie between those of the three undisturbed runs: even a
    fourth such run would miss that range half of the time. So the range is widened on both sides by
    its own width, or by LOSS_MARGIN of the loss if that is more.
    """
    if not losses or not undisturbed:
        return Finding(LEARNS, None, _NEEDS_REPLAY)
    final_loss = losses[-1]
    references = sorted(run[-1] for run in undisturbed)
    lowest = references[0]
    highest = references[-1]
    margin = max(highest - lowest, LOSS_MARGIN * abs(statistics.mean(references)))
    holds = lowest - margin <= final_loss <= highest + margin
    listed = ", ".join(f"{loss:.4g}" for loss in references)
    allowed = f"{lowest - margin:.4g} to {highest + margin:.4g}"
    return Finding(LEARNS, holds, f"{final_loss:.4g}; undisturbed {listed}; allowed {allowed}")


def no_leak(usages: list[Usage]) -> Finding:
    by_process: dict[tuple[str, int], list[Usage]] = {}
    for usage in usages:
        by_process.setdefault((usage.node, usage.pid), []).append(usage)
    first_of_each = [measurements[0] for measurements in by_process.values()]
    faults = []
    for measurements in by_process.values():
        first = measurements[0]
        # The role is "worker" or "launcher". It changes only if a node has reused the pid.
        role = measurements[-1].role
        baselines = [usage for usage in first_of_each if usage.role == role]
        if not baselines:
            # A reused pid has changed its role, and no other pid was first measured in that role.
            baselines = [first]
        # Take the lower of the last two measurements, so that a brief peak is not a leak.
        megabytes = min(usage.megabytes for usage in measurements[-2:])
        descriptors = min(usage.descriptors for usage in measurements[-2:])
        who = f"a {role} on {first.node}"
        if megabytes > GROWTH_MAX * max(usage.megabytes for usage in baselines):
            faults.append(f"{who} grew from {first.megabytes:.0f} to {megabytes:.0f} MB")
        if descriptors > GROWTH_MAX * max(it.descriptors for it in baselines) + DESCRIPTORS_SLACK:
            faults.append(f"{who} grew from {first.descriptors} to {descriptors} descriptors")
    if faults:
        return Finding(NO_LEAK, False, summarize(faults))
    if not usages:
        return Finding(NO_LEAK, None, "no process has been measured yet")
    peaks = [
        f"a {role} {max(it.megabytes for it in usages if it.role == role):.0f} MB and "
        f"{max(it.descriptors for it in usages if it.role == role)} descriptors"
        for role in sorted({usage.role for usage in usages})
    ]
    return Finding(NO_LEAK, True, "at most: " + ", ".join(peaks))


def summarize(faults: list[str]) -> str:
    hidden = len(faults) - FAULTS_SHOWN
    more = f"; and {hidden} more" if hidden > 0 else ""
    return "; ".join(faults[:FAULTS_SHOWN]) + more
