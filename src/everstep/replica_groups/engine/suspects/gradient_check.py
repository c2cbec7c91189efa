"""Finds gradients that are not finite before the vote, so that their step aborts.

On the CPU, the gradients are read. On a GPU, that would make the host wait a second time in the
step. There the buckets' flags show whether the averages were finite (buckets.py), and the gradients
are read only if the script has changed one since `backward()`, as by clipping.
"""

import dataclasses
import weakref
from collections.abc import Iterable

import torch
from torch import Tensor

from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.suspects.probes import are_finite
from everstep.state.inspection.script_variables import find_objects
from everstep.torch_private.tensors import writes_to


class StepGradients:
    """The tensors that the script has got from the current step's reductions."""

    def __init__(self) -> None:
        # The script has asked for the average or the sum of these tensors by itself.
        self.reduced_by_script: list[Tensor] = []
        # For each averaged gradient on a GPU, by its id: the tensor, and its count of writes.
        self._as_averaged: dict[int, tuple[weakref.ref[Tensor], int]] = {}

    def note_averaged(self, parameters: Iterable[Tensor]) -> None:
        """Note that `backward()` is about to return with these parameters' averaged gradients."""
        for parameter in parameters:
            if not parameter.is_cpu and (gradient := parameter.grad) is not None:
                self._as_averaged[id(gradient)] = weakref.ref(gradient), writes_to(gradient)

    def is_as_averaged(self, gradient: Tensor) -> bool:
        noted = self._as_averaged.get(id(gradient))
        return noted is not None and noted[0]() is gradient and noted[1] == writes_to(gradient)

    def clear(self) -> None:
        self.reduced_by_script.clear()
        self._as_averaged.clear()


@dataclasses.dataclass(frozen=True)
class GradientCheck:
    """The check of an optimizer's parameters."""

    parameters: Iterable[Tensor]
    # torch does not count a write by way of `.data`, so on a GPU only a read finds that.
    always_reads: bool = False

    def fails(self, step: StepGradients, were_averages_finite: bool) -> bool:
        """Return whether this rank must vote no. The last argument is False if it is not known."""
        gradients = self._gradients(step)
        may_skip_read = were_averages_finite and not self.always_reads
        if may_skip_read and all(map(step.is_as_averaged, gradients)):
            return False
        return not are_finite([local_part(it) for it in gradients])

    def _gradients(self, step: StepGradients) -> list[Tensor]:  # noqa: ARG002
        return [gradient for it in self.parameters if (gradient := it.grad) is not None]


class OwnVoteCheck(GradientCheck):
    """The check for `manager.should_commit()`, of all parameters that the Manager knows."""

    def fails(self, step: StepGradients, were_averages_finite: bool) -> bool:
        # A GradScaler must get to its `step()`, which skips the update, and lowers the scale.
        return super().fails(step, were_averages_finite) and not _has_grad_scaler()

    def _gradients(self, step: StepGradients) -> list[Tensor]:
        # A script that keeps its weights to itself reduces their gradients by hand. A scalar is a
        # value for the log.
        return super()._gradients(step) or [
            it for it in step.reduced_by_script if it.dim() > 0 and it.is_floating_point()
        ]


def _has_grad_scaler() -> bool:
    scalers = find_objects((torch.amp.GradScaler,))
    return any(scaler.is_enabled() for scaler in scalers.values())
