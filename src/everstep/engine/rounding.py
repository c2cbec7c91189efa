"""Tells whether members' weights differ only because their hardware rounds differently.

The tolerance comes from a measurement. AdamW and SGD were run on one CPU with and without its
vector instructions, with equal gradients, for 1 to 400 steps, in float32 and bfloat16, at learning
rates from 1e-2 to 1e-6. After n steps no element differed by more than

    0.84 * eps * sqrt(n) * the largest element of the parameter

where eps is the machine epsilon of the parameter's dtype.

With gradients that were not averaged, float32 weights differed by more than 100 times that bound,
except where updates are almost too small to change a parameter. In bfloat16, rounding and a missing
average cause differences of the same size, so the weights alone cannot tell the two apart. But
averaged gradients are equal, and unaveraged ones differ in the first digit. So a difference counts
as rounding only if the members' gradients, if there are any, agree as well.
"""

import math

import torch
from torch import Tensor

from everstep.collectives.process_group import ReduceOp
from everstep.collectives.votes import ProcessGroupWithVotes
from everstep.engine.watched import local_values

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

    If in doubt, return False. All members call this together, while `.grad` still holds the step's
    gradients.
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

    Both are exact, and so the same on all members. An infinity or NaN is as far as can be from any
    finite number. It does not count for the magnitude, where it would excuse every difference.
    """
    # `nan_to_num` turns NaN and infinity into this number, and minus infinity into its negative.
    stand_in = torch.finfo(torch.float64).max
    values = values.detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    found = []
    for chunk in torch.split(values.reshape(-1), CHUNK_ELEMENTS):
        numbers = torch.nan_to_num(chunk.double(), nan=stand_in)
        # One MAX gives both each element's highest and its lowest value.
        extremes = torch.cat([numbers, -numbers])
        group.allreduce(extremes, ReduceOp.MAX).wait()
        highest, lowest_negated = extremes.chunk(2)
        # A negative stand-in may stay, since it is never the maximum.
        finite = extremes.masked_fill(extremes == stand_in, 0.0)
        found.append(torch.stack([(highest + lowest_negated).max(), finite.max()]))
    spread, largest = torch.stack(found).amax(0).tolist()
    return spread, largest
