"""Lets the agent see whether a stage begins with the last weights of an earlier one.

Fine-tuning does, and the folds of a cross-validation do not. The stages may run in separate
processes, so the agent compares. It gets a *digest* of a few elements of each parameter.
"""

import contextlib

import torch
import xxhash

from everstep.core.memory.messages import BeginWithWeights, EndLoop
from everstep.memory.nodes.agent_client import AgentClient
from everstep.state.inspection.parameter_bytes import float_values
from everstep.state.objects import Objects

# A digest covers this many elements, evenly spread, so its cost does not grow with a parameter.
ELEMENTS = 64


class StageWeights:
    """Reports one stage's weights. Create it before anything is loaded into the objects."""

    def __init__(self, agent: AgentClient, objects: Objects, *, is_reporting: bool) -> None:
        """One rank of each node `is_reporting`, if the stage has a directory."""
        self._agent = agent
        self._objects = objects
        self._is_reporting = is_reporting
        self._initial = self._digests()

    def note_start(self) -> None:
        """Call this when a training begins without a checkpoint."""
        if self._is_reporting:
            self._agent.tell(BeginWithWeights(self._digests()))

    def note_end(self, step: int, *, is_finished: bool) -> None:
        # A `break` looks like an exception here, after which the GPU may be unusable.
        with contextlib.suppress(RuntimeError):
            if self._is_reporting:
                # Two folds may share frozen weights, or begin with the same ones.
                self._agent.tell(EndLoop(step, is_finished, self._digests() - self._initial))

    def _digests(self) -> frozenset[int]:
        if not self._is_reporting:
            return frozenset()
        modules = self._objects.modules.values()
        tensors = float_values(it for module in modules for it in module.parameters())
        return frozenset(map(_digest, [*tensors, *self._objects.trained_parameters()]))


def _digest(tensor: torch.Tensor) -> int:
    elements = tensor.detach().reshape(-1)[:: max(1, tensor.numel() // ELEMENTS)]
    return xxhash.xxh3_64_intdigest(repr((tensor.numel(), elements.tolist())).encode())
