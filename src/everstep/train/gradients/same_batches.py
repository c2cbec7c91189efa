"""Warns if all groups train on the same batches, as when they all shuffle with the same seed.

In that case the averaged gradients equal this group's own. So in the first steps, a few elements of
each gradient are compared before and after the average. Checking one parameter is not enough: in a
GAN's critic the last bias has the same gradient whatever the batch.
"""

from collections.abc import Callable

import torch

from everstep.engine.reductions.buckets import Bucket, local_part

# The warning comes after this many steps with equal gradients, which cannot be chance.
EQUAL_STEPS_TO_WARN = 5
ELEMENTS_COMPARED = 64


class SameBatches:
    """Compares gradients before and after they are averaged."""

    def __init__(self, warn: Callable[[], None]) -> None:
        self._warn = warn
        self._equal_steps = 0
        self._before_average: dict[torch.Tensor, torch.Tensor] = {}
        # The precision of the coarsest dtype in which gradients travel.
        self._epsilon = 0.0
        # This is set after the warning, or once an average has differed. The caller then stops.
        self.is_done = False

    def remember(self, bucket: Bucket) -> None:
        """Keep a few elements of this group's own gradients, before they are averaged."""
        self._epsilon = max(self._epsilon, torch.finfo(bucket.dtype).eps)
        for parameter in bucket.parameters:
            self._before_average[parameter] = _first_gradient_elements(parameter)

    def compare(self) -> None:
        """Compare the remembered elements with the averages, and warn if they are always equal."""
        before_average = self._before_average
        self._before_average = {}
        # Gradients that are all zero prove nothing.
        if not any(before.any() for before in before_average.values()):
            return
        for parameter, before in before_average.items():
            if not _is_same(before, _first_gradient_elements(parameter), self._epsilon):
                self.is_done = True
                return
        self._equal_steps += 1
        if self._equal_steps == EQUAL_STEPS_TO_WARN:
            self.is_done = True
            self._warn()


def _is_same(before: torch.Tensor, average: torch.Tensor, epsilon: float) -> bool:
    if before.shape != average.shape:
        return False
    # Even the average of equal numbers can differ from them by rounding.
    return torch.allclose(before, average, rtol=8 * epsilon, atol=0.0)


def _first_gradient_elements(parameter: torch.Tensor) -> torch.Tensor:
    # A hook of the script's may have taken the gradient away.
    if parameter.grad is None or parameter.grad.is_sparse:
        return torch.empty(0, device="cpu")
    # `local_part` returns this rank's shard of a DTensor, or a plain tensor as it is.
    return local_part(parameter.grad.detach()).flatten()[:ELEMENTS_COMPARED].clone()
