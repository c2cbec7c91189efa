"""Notes whether gradients are finite, before the average hides whose were not.

That shows which group and batch a NaN came from. A *probe* is the sum of a bucket's gradients, or
of a sample of them. It stays on its device, and the host reads it only after an abort, or a step
later.
"""

import cmath
import dataclasses
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm

from everstep.replica_groups.engine.reductions.buckets import local_part

# A NaN spreads over nearly all gradients that are computed after it. So this many of each bucket
# show it, at a cost that does not grow with the bucket.
SAMPLED_NUMBERS = 1024

# Each entry has the number of a backward pass, counted from 1, and a probe of that pass.
Numbered = list[tuple[int, Tensor]]


@dataclasses.dataclass
class AttemptProbes:
    """The probes of one attempt."""

    # What this rank has sent to the other groups, and what has come back.
    sent: Numbered = dataclasses.field(default_factory=list)
    averages: Numbered = dataclasses.field(default_factory=list)
    # If the ranks hold copies, `sent` is their average already. These are from before that.
    of_rank: Numbered = dataclasses.field(default_factory=list)
    # While a suspect batch is retried: whether the gradients were finite after each pass that only
    # accumulated them.
    accumulated: list[bool] = dataclasses.field(default_factory=list)

    def first_bad_pass(self) -> int:
        """Return the first pass whose own gradients were not finite, or 0. This waits for a GPU."""
        return _first_not_finite(self.of_rank or self.sent)

    def bad_batch(self, batches: int) -> tuple[int, ...]:
        """Return the index of the batch that has spoilt the gradients, if each has had one pass."""
        if len(self.accumulated) == batches - 1:
            return ([*self.accumulated, False].index(False),)
        has_reduced_each = not self.accumulated and self.sent and self.sent[-1][0] == batches
        return (self.first_bad_pass() - 1,) if has_reduced_each else ()

    def has_spoilt_average(self) -> bool:
        """Return whether this group has sent a NaN before it had received one."""
        return 0 < _first_not_finite(self.sent) <= _first_not_finite(self.averages)


def _first_not_finite(probes: Numbered) -> int:
    if are_finite([probe for _, probe in probes]):
        return 0
    return next(number for number, probe in probes if not probe.isfinite())


class Probes:
    """Takes this rank's probes. It is the `GradientWatch` of buckets.py."""

    def __init__(self) -> None:
        # Whether every gradient is looked at in every attempt, as with `skip_nonfinite=True`.
        self.are_exact = False
        # Whether a step with NaN may commit. Only the DivergenceWatch needs probes of the averages.
        self.watches_averages = False
        # Whether a suspect batch is being tried, so that every gradient of every pass is looked at.
        self.is_trial = False
        self._attempt = AttemptProbes()
        self._pass = 1

    def pass_ended(self) -> None:
        self._pass += 1

    def note_of_rank(self, gradients: Tensor) -> None:
        """Probe this rank's own gradients, before the ranks of its group average them."""
        self._attempt.of_rank.append((self._pass, self._probe(gradients)))

    def note_sent(self, gradients: Tensor) -> Tensor:
        """Probe what this rank sends, and return the probe. On a GPU it covers every gradient."""
        probe = self._probe(gradients)
        self._attempt.sent.append((self._pass, probe))
        return probe

    def _probe(self, gradients: Tensor) -> Tensor:
        # If a sample misses a NaN, all batches of the step are suspected, and their trial finds it.
        is_exact = self.are_exact or self.is_trial or not gradients.is_cpu
        return _sum(gradients, is_sampled=not is_exact)

    def note_average(self, gradients: Tensor) -> None:
        if self.watches_averages:
            self._attempt.averages.append((self._pass, _sum(gradients, is_sampled=True)))

    def note_accumulated(self, parameters: Iterable[Tensor]) -> None:
        """Note if the gradients are finite after a pass without a reduction. It waits for a GPU."""
        gradients = [local_part(it.grad) for it in parameters if it.grad is not None]
        self._attempt.accumulated.append(are_finite(gradients))

    def end_attempt(self) -> AttemptProbes:
        attempt, self._attempt = self._attempt, AttemptProbes()
        self._pass = 1
        return attempt


def _sum(values: Tensor, *, is_sampled: bool = False) -> Tensor:
    if is_sampled:
        # An odd stride does not stay within a few columns of a matrix.
        values = values[:: values.numel() // SAMPLED_NUMBERS | 1]
    return values.sum(dtype=torch.float32 if values.dtype is torch.float16 else None)


def totals_by_device(probes: Iterable[Tensor]) -> list[Tensor]:
    by_device: dict[torch.device, list[Tensor]] = {}
    for probe in probes:
        by_device.setdefault(probe.device, []).append(probe)
    return [each[0] if len(each) == 1 else torch.stack(each).sum() for each in by_device.values()]


def are_finite(tensors: Sequence[Tensor]) -> bool:
    """Return whether all values are finite. If they are, this waits for the GPUs once."""
    dense = [it.coalesce().values() if it.is_sparse else it for it in tensors]
    on_gpus = [it for it in dense if not it.is_cpu]
    # On a GPU, the norm takes one kernel for many tensors. On the CPU, sums are faster.
    total = get_total_norm(on_gpus).item() if on_gpus else 0.0
    total += sum(it.sum().item() for it in dense if it.is_cpu)
    # Even the sum of finite numbers may overflow.
    return cmath.isfinite(total) or all(tensor.isfinite().all() for tensor in dense)
