"""Tells a flag from other values that a converted script reduces with MAX or MIN.

A *flag* is one number that is 0 or 1 on every rank, such as "my loss is NaN" or "I must stop". A rank
that is down has no batch and no signal, so the result of the other ranks is the right one. Any other
maximum or minimum needs all ranks, as a gather does.

The ranks of a job usually agree on a flag. If they often differ, the number says something lasting
about a rank, and is no flag.
"""

import torch
from torch import Tensor

# The ranks may differ in this share of the reductions.
DIFFERING_SHARE_MAX = 0.25


class FlagReductions:
    """Adds marks to a reduction, from whose results all ranks draw the same conclusion."""

    def __init__(self) -> None:
        # How many numbers of 0 or 1 the script has reduced, and in how many the ranks have differed.
        self.counts = [0, 0]

    def mark(self, tensor: Tensor, op: str) -> Tensor:
        """Return the tensor to reduce in place of the script's."""
        if tensor.numel() != 1:
            return tensor
        value = tensor.detach().reshape(1)
        # The results say whether any rank's number is not 0, and whether any is not 1.
        # The third says whether any is neither.
        marks = torch.cat([value != 0, value != 1, (value != 0) & (value != 1)])
        return torch.cat([value, (marks if op == "max" else ~marks).to(value.dtype)])

    def unmark(self, reduced: Tensor, tensor: Tensor, op: str) -> tuple[Tensor, bool]:
        """Return the result for the script's tensor, and whether that is a flag."""
        if tensor.numel() != 1:
            return reduced, False
        result = reduced[:1].view(tensor.shape)
        has_one, has_zero, has_other = (bool(it) == (op == "max") for it in reduced[1:].tolist())
        if has_other:
            return result, False
        total, differing = self.counts
        self.counts = [total + 1, differing + (has_one and has_zero)]
        return result, self.counts[1] <= DIFFERING_SHARE_MAX * self.counts[0]
