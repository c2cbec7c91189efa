"""Tells whether members' weights differ only because their hardware rounds differently.

The tolerance comes from a measurement. AdamW and SGD were run on one CPU with and without its
vector instructions, with equal gradients, for 1 to 400 steps, in float32 and bfloat16, at learning
rates from 1e-2 to 1e-6. After n steps no element differed by more than

    0.84 * eps * sqrt(n) * the largest element of the parameter

where eps is the machine epsilon of the parameter's dtype.

A real mistake, such as gradients that are not averaged, must not pass for rounding. In float32 that
mistake gave differences of more than 100 times the bound, unless the updates were almost too small
to change a parameter. But in bfloat16 it gives differences of the same size as rounding does.

The gradients tell the two apart: averaged ones are equal, and unaveraged ones differ in the first
digit. So if the members have gradients, these must agree too.
"""

import math

import torch
from torch import Tensor

from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.state.inspection.parameter_bytes import local_values

# This stands for the 0.84 above, with room to spare.
VALUES_SLACK = 2.0
# A lower bound for "the largest element" above. A parameter that is near zero now may have been
# larger before, and still carries the rounding errors that were made at that size.
LARGEST_MIN = 0.01
# Gradients may differ by (2 * eps + GRADIENT_SLACK) * their largest element, since clipping scales
# them by a norm that is rounded, too.
GRADIENT_SLACK = 1e-5
CHUNK_ELEMENTS = 2 << 20


def differs_by_rounding(group: ProcessGroupWithVotes, parameter: Tensor, steps: int) -> bool:
    """Return whether `steps` steps of rounding explain this parameter's difference between members.

    If that is uncertain, return False. All members call this together, while `.grad` still holds
    the step's gradients.
    """
    values = local_values(parameter)
    assert values is not None, "there was something to compare"
    gradient = parameter.grad
    have_gradients = group.allgather(torch.tensor([int(gradient is not None)], device="cpu"))
    only_some_have_one = len(set(have_gradients.flatten().tolist())) > 1
    if only_some_have_one or not (values.is_floating_point() or values.is_complex()):
        return False

    spread, largest = _spread(group, values)
    eps = torch.finfo(values.dtype).eps
    allowed = VALUES_SLACK * eps * math.sqrt(max(1, steps)) * max(largest, LARGEST_MIN)
    gradients_agree = gradient is None or _gradients_agree(group, gradient)
    return spread <= allowed and gradients_agree


def _gradients_agree(group: ProcessGroupWithVotes, gradient: Tensor) -> bool:
    values = local_values(gradient.to_dense() if gradient.is_sparse else gradient)
    # None means that this rank holds no elements of the gradient.
    if values is None:
        return True
    spread, largest = _spread(group, values)
    return spread <= (2 * torch.finfo(values.dtype).eps + GRADIENT_SLACK) * largest


def _spread(group: ProcessGroupWithVotes, values: Tensor) -> tuple[float, float]:
    """Return the largest difference of any element between members, and the largest magnitude.

    Both come from an allreduce with MAX, which does not round, so all members get the same numbers.

    An infinity or NaN on one member, against a finite number on another, counts as a huge
    difference. But it is excluded from the magnitude. The callers' tolerance grows with the
    magnitude, and would otherwise allow any difference.
    """
    # `nan_to_num` turns NaN and infinity into this number, and minus infinity into its negative.
    stand_in = torch.finfo(torch.float64).max
    values = values.detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    found = []
    for chunk in torch.split(values.reshape(-1), CHUNK_ELEMENTS):
        numbers = torch.nan_to_num(chunk.double(), nan=stand_in)
        # The MAX of -x is minus the MIN of x. So one allreduce gives each element's highest and
        # lowest value, and the sum of the two halves is their difference.
        extremes = torch.cat([numbers, -numbers])
        group.allreduce(extremes, ReduceOp.MAX).wait()
        highest, lowest_negated = extremes.chunk(2)
        # `extremes` has both signs, so its maximum is the largest magnitude. Zero the entries that
        # stand for NaN or infinity. Only the positive ones could be the maximum.
        finite = extremes.masked_fill(extremes == stand_in, 0.0)
        found.append(torch.stack([(highest + lowest_negated).max(), finite.max()]))
    spread, largest = torch.stack(found).amax(0).tolist()
    return spread, largest
