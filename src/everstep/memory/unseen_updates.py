"""Notices a loop that updates the weights without a step that Everstep can see.

Checkpoints are saved after steps. But the replay of a CUDA graph runs no Python, and a handwritten
update calls no optimizer. Such a loop would never be saved, unless it calls `memory.step()`.
"""

import math

import torch

from everstep.state.inspection.parameter_bytes import spaced_samples_of
from everstep.state.objects import Objects

# Most parameters must change in each of this many successive iterations. A loop may do that once
# without training, for example to initialize the weights from its first batch.
ITERATIONS = 3
# A look takes samples of at most this many parameters, whatever the model's size.
PARAMETERS_MAX = 32
# A smaller change, relative to the weights, is rounding. A script causes that if it perturbs the
# weights and takes the perturbation back.
ROUNDING = 1e-6


class UnseenUpdates:
    """Compares samples of the trainable parameters from one iteration to the next."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._is_watching = True
        self._parameters: list[torch.Tensor] = []
        self._samples: list[torch.Tensor] | None = None
        self._changed_iterations = 0

    def note_step(self, *, is_captured: bool) -> None:
        """End the watch. A step within a capture begins it again, since replays will follow."""
        self._is_watching = is_captured
        self._parameters = []
        self._samples = None
        self._changed_iterations = 0

    def begin_iteration(self) -> None:
        if self._is_watching and self._samples is None:
            # FSDP replaces a module's parameters while they are gathered, so these ones are kept.
            parameters = self._objects.trainable()
            self._parameters = parameters[:: math.ceil(len(parameters) / PARAMETERS_MAX) or 1]
            self._samples = self._look()

    def end_iteration(self) -> bool:
        """Return True, once, if the loop has turned out to train. This may wait for the GPUs."""
        if (before := self._samples) is None:
            return False
        self._samples = self._look()
        # A rank may have no elements of a sharded parameter.
        pairs = [it for it in zip(before, self._samples, strict=True) if len(it[0])]
        has_most_changed = 2 * sum(_has_changed(*it) for it in pairs) > len(pairs)
        self._changed_iterations = self._changed_iterations + 1 if has_most_changed else 0
        if self._changed_iterations < ITERATIONS:
            return False
        self.note_step(is_captured=False)
        return True

    def _look(self) -> list[torch.Tensor]:
        """Return a sample of each parameter, on the host."""
        samples = []
        for parameter in self._parameters:
            pieces = [
                it.real.to("cpu", torch.float64, copy=True) for it in spaced_samples_of(parameter)
            ]
            samples.append(torch.cat(pieces) if pieces else torch.empty(0, device="cpu"))
        return samples


def _has_changed(before: torch.Tensor, after: torch.Tensor) -> bool:
    return len(before) == len(after) and bool((after - before).norm() > ROUNDING * before.norm())
