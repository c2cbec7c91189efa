"""Checks that a script with `exact=True` has the weights of an undisturbed run, after every step.

Rounding depends on the number of groups, and grows during training. So the script runs undisturbed
twice, with different numbers of groups. The distance between those two runs is the *noise*.

The weights are compared by their *sketch*, which is a few sums over all of them. Two sketches are
about as far apart as the weights are.
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from .checks import Finding
from .records import Step

if TYPE_CHECKING:
    import torch

IS_EXACT = "The weights are those of an undisturbed run"
# The folders of the undisturbed runs, within that of the job's run.
UNDISTURBED_FOLDERS = "undisturbed-{nodes}"
# This is a prime, so that the sums do not follow the rows or columns of a matrix.
SKETCH_LENGTH = 17
# The job may be this many times as far from an undisturbed run as the noise has been so far.
NOISE_FACTOR = 100
# The comparison proves little once it allows this share of how far training has moved the weights.
TELLING_SHARE_MAX = 0.1

_NEEDS_RUNS = (
    "this check needs two undisturbed runs from step 0 to {last}, which come after the last fault. "
    "A script that saves checkpoints needs --checkpoints for them"
)


def sketch_of(tensors: Sequence[torch.Tensor]) -> list[float]:
    import torch

    sketch = torch.zeros(SKETCH_LENGTH, dtype=torch.float64, device="cpu")
    for tensor in tensors:
        values = tensor.detach().flatten()
        padded = torch.nn.functional.pad(values, (0, -len(values) % (2 * SKETCH_LENGTH)))
        # Half of the weights are subtracted, so that a common offset does not outweigh the rest.
        added, subtracted = padded.view(-1, 2, SKETCH_LENGTH).sum(0, dtype=torch.float64).cpu()
        sketch += added - subtracted
    # JSON has no NaN.
    return sketch.nan_to_num().tolist()


def is_exact(steps: list[Step], undisturbed: list[list[Step]]) -> Finding:
    """Check that the job's `steps` differ from the `undisturbed` runs by no more than rounding.

    Only steps with a sketch are compared. They were made while the job's samplers had `is_exact`.
    """
    job = _by_step(steps)
    last = max(number for number, _ in job)
    references = [_by_step(run) for run in undisturbed]
    if len(references) != 2 or not all(job.keys() <= it.keys() for it in references):
        return Finding(IS_EXACT, None, _NEEDS_RUNS.format(last=last))
    noise = worst = 0.0
    may_hide_mistake = False
    for number, part in sorted(job):
        one, other = (it[number, part][0].sketch for it in references)
        size = math.hypot(*one) or 1.0
        noise = max(noise, math.dist(one, other) / size)
        # Two runs may happen to round alike, so half of the digits may always differ.
        allowed = max(NOISE_FACTOR * noise, math.sqrt(job[number, part][0].epsilon))
        # After a failure of all nodes, the job has made some steps more than once.
        distance = max(math.dist(step.sketch, one) / size for step in job[number, part])
        if not distance <= allowed:
            detail = (
                f"off by {distance:.1e} after step {number}, where rounding explains {allowed:.1e}"
            )
            return Finding(IS_EXACT, False, detail)
        worst = max(worst, distance)
        if number == last:
            first = references[0][min(key for key in job if key[1] == part)][0].sketch
            may_hide_mistake |= allowed > TELLING_SHARE_MAX * math.dist(first, one) / size
    detail = (
        f"off by at most {worst:.1e} up to step {last}, and two undisturbed runs by {noise:.1e}"
    )
    if may_hide_mistake:
        return Finding(IS_EXACT, None, f"{detail}. Rounding could hide a mistake: train in float64")
    if any(not step.sketch and (step.number or 0) > last for step in steps if step.counts):
        detail += "; then the job reported that it is no longer exact"
    return Finding(IS_EXACT, True, detail)


def _by_step(steps: list[Step]) -> dict[tuple[int, int], list[Step]]:
    """Return the records with a sketch, by their step's number and their part of the model."""
    found: dict[tuple[int, int], list[Step]] = {}
    for step in steps:
        if step.sketch and step.number is not None:
            found.setdefault((step.number, step.part), []).append(step)
    return found
