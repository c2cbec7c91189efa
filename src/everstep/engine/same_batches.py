"""Warns if all groups train on the same batches, as when they all shuffle with the same seed.

In that case the averaged gradients equal this group's own. So in the first steps, a few elements of
each gradient are compared before and after the average. Checking one parameter is not enough: in a
GAN's critic the last bias has the same gradient whatever the batch.
"""

from collections.abc import Callable, Iterable

import torch

from everstep.engine.buckets import local_part

# The warning comes after this many steps with equal gradients, which cannot be chance.
SAME_STEPS = 5
NUMBERS_OF_A_GRADIENT = 64


class SameBatches:
    """Compares gradients before and after they are averaged. It sets `is_known` when it is done."""

    def __init__(self, warn: Callable[[], None]) -> None:
        self._warn = warn
        self._equal_steps = 0
        self._own_numbers: dict[torch.Tensor, torch.Tensor] = {}
        self.is_known = False

    def remember(self, parameters: Iterable[torch.Tensor]) -> None:
        """Keep a few numbers of this group's own gradients, before they are averaged."""
        for parameter in parameters:
            self._own_numbers[parameter] = _some_of_gradient(parameter)

    def compare(self) -> None:
        """Compare the remembered numbers with the averages, and warn if they are always equal."""
        own_numbers = self._own_numbers
        self._own_numbers = {}
        # Gradients that are all zero prove nothing.
        if not any(own.any() for own in own_numbers.values()):
            return
        for parameter, own in own_numbers.items():
            if not _is_same(own, _some_of_gradient(parameter)):
                self.is_known = True
                return
        self._equal_steps += 1
        if self._equal_steps == SAME_STEPS:
            self.is_known = True
            self._warn()


def _is_same(own: torch.Tensor, average: torch.Tensor) -> bool:
    if own.shape != average.shape:
        return False
    # Even the average of equal numbers can differ from them by rounding.
    return torch.allclose(own, average, rtol=8 * torch.finfo(own.dtype).eps, atol=0.0)


def _some_of_gradient(parameter: torch.Tensor) -> torch.Tensor:
    # A hook of the script's may have taken the gradient away.
    if parameter.grad is None or parameter.grad.is_sparse:
        return torch.empty(0, device="cpu")
    # `local_part` returns this rank's shard of a DTensor, or a plain tensor as it is.
    return local_part(parameter.grad.detach()).flatten()[:NUMBERS_OF_A_GRADIENT].clone()
