"""Finds gradients that are not finite before the vote, so that their step aborts.

On the CPU, the gradients are read. On a GPU, that would make the host wait a second time in the
step. There the buckets' flags show whether the averages were finite (buckets.py), and the gradients
are read only if the script has changed one since `backward()`. torch's `clip_grad_norm_` and
`clip_grad_value_` do not count as a change, since they keep finite gradients finite.
"""

import dataclasses
import functools
import math
import weakref
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from everstep.monitor.calls import listen
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.suspects.probes import are_finite
from everstep.state.inspection.script_variables import find_objects
from everstep.torch_private.tensors import writes_to

# Those that have noted gradients on a GPU. A process has one for each Manager.
_on_gpus: weakref.WeakSet[StepGradients] = weakref.WeakSet()


class StepGradients:
    """The tensors that the script has got from the current step's reductions."""

    def __init__(self) -> None:
        # The script has asked for the average or the sum of these tensors by itself.
        self.reduced_by_script: list[Tensor] = []
        # For each averaged gradient on a GPU, by its id: the tensor, and its count of writes.
        self._as_averaged: dict[int, tuple[weakref.ref[Tensor], int]] = {}
        # Those that were still as averaged when the current clipping began, by their ids.
        self._before_clipping: dict[int, Tensor] = {}

    def note_averaged(self, parameters: Iterable[Tensor]) -> None:
        """Note that `backward()` is about to return with these parameters' averaged gradients."""
        self._note(_gradients_of(it for it in parameters if not it.is_cpu))
        if self._as_averaged:
            _on_gpus.add(self)
            _listen_to_clipping()

    def _note(self, gradients: Iterable[Tensor]) -> None:
        self._as_averaged |= {id(it): (weakref.ref(it), writes_to(it)) for it in gradients}

    def clipping_begins(self) -> None:
        alive = (it for ref, _ in self._as_averaged.values() if (it := ref()) is not None)
        self._before_clipping = {id(it): it for it in alive if self.is_as_averaged(it)}

    def clipping_ends(self, inputs: Iterable[Tensor]) -> None:
        """Keep the clipped gradients as averaged, unless one of `inputs` may have spread a NaN."""
        before, self._before_clipping = self._before_clipping, {}
        if all(id(it) in before for it in inputs):
            self._note(before.values())

    def is_as_averaged(self, gradient: Tensor) -> bool:
        noted = self._as_averaged.get(id(gradient))
        return noted is not None and noted[0]() is gradient and noted[1] == writes_to(gradient)

    def clear(self) -> None:
        self.reduced_by_script.clear()
        self._as_averaged.clear()
        self._before_clipping.clear()


@functools.cache
def _listen_to_clipping() -> None:
    listen(clip_grad_norm_, _before_clipping, _after_clipping_by_norm)
    listen(clip_grad_value_, _before_clipping, lambda it: _after_clipping(it.get("clip_value"), []))


def _before_clipping(_: Mapping[str, Any]) -> None:
    for step in _on_gpus:
        step.clipping_begins()


def _after_clipping_by_norm(variables: Mapping[str, Any]) -> None:
    # torch has turned any iterable into a list by now.
    if isinstance(parameters := variables.get("parameters"), list):
        _after_clipping(variables.get("max_norm"), _gradients_of(parameters))


def _after_clipping(limit: object, inputs: list[Tensor]) -> None:
    # An infinite limit makes the gradients NaN if their norm overflows.
    if isinstance(limit, int | float) and 0 < limit < math.inf:
        for step in _on_gpus:
            step.clipping_ends(inputs)


def _gradients_of(parameters: Iterable[Tensor]) -> list[Tensor]:
    return [gradient for it in parameters if (gradient := it.grad) is not None]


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
        return _gradients_of(self.parameters)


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
