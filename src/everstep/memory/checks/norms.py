"""Summarizes the result of a step as the norms of its gradients and weights.

After a resume from memory, step_check.py compares the norms of the first repeated steps with those
from before the failure. A difference suggests that some state was not restored.
"""

import collections
import math
from collections.abc import Iterable

import torch

from everstep.state.inspection.parameter_bytes import float_values

# The tensors are divided among this many norms. Clipping would make a single one constant.
NORMS_MAX = 64

GRADIENTS = "the gradients' norms"
WEIGHTS = "the weights' norms"
Norms = dict[str, list[float]]


class StepNorms:
    """Collects the norms of this rank's own tensors. It makes no collective."""

    def __init__(self) -> None:
        self._pending: dict[str, list[torch.Tensor]] = collections.defaultdict(list)

    def add(self, parameters: Iterable[torch.Tensor]) -> None:
        """Compute the norms after an update of these parameters. This does not wait for a GPU."""
        trained = [it for it in parameters if it.requires_grad or it.grad is not None]
        self._pending[GRADIENTS] += _norms_of(it.grad for it in trained if it.grad is not None)
        self._pending[WEIGHTS] += _norms_of(trained)

    def take(self) -> Norms:
        """Return the norms since the last call. This waits for the GPUs."""
        norms = {}
        for subject, tensors in self._pending.items():
            by_device = collections.defaultdict(list)
            for tensor in tensors:
                by_device[tensor.device].append(tensor)
            values = [it for each in by_device.values() for it in torch.stack(each).tolist()]
            if values:
                norms[subject] = [math.hypot(*values[it::NORMS_MAX]) for it in range(NORMS_MAX)]
        self._pending.clear()
        return norms


def deviation(first: list[float], second: list[float]) -> float:
    """Return the distance of the norms relative to their size. Those of an overflow count as 0."""
    first, second = ([it if math.isfinite(it) else 0.0 for it in each] for each in (first, second))
    size = max(math.hypot(*first), math.hypot(*second))
    return math.dist(first, second) / size if size else 0.0


def is_finite(norms: list[float]) -> bool:
    return all(map(math.isfinite, norms))


def _norms_of(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    return [
        torch.linalg.vector_norm(it, dtype=torch.promote_types(it.dtype, torch.float32))
        for it in float_values(tensors)
    ]
