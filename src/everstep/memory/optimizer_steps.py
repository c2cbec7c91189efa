"""Notices the script's optimizer steps, and the gradients that no step has used yet.

An in-memory checkpoint is saved after a step, when usually no such gradients exist. But a second
optimizer may step less often than the first, and a GAN's generator leaves gradients in the
discriminator. Only the script knows whether it will use or discard them, so they are saved.
"""

import weakref
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch.optim import Optimizer

from everstep.state.contents import deepspeed
from everstep.state.contents.in_place import overwrite
from everstep.state.optimizers import parameters_of
from everstep.state.param_groups import groups_of
from everstep.state.sharded import local_of
from everstep.torch_private.tensors import writes_to

# These are the gradients by optimizer and parameter. None stands for zeros.
Gradients = dict[str, dict[int, torch.Tensor | None]]


class _UsedGradient(NamedTuple):
    """An optimizer's first gradient, as its latest step has left it."""

    tensor: weakref.ref[torch.Tensor]
    # The tensor's version counter, which grows with each in-place write.
    writes: int


class OptimizerSteps:
    """Follows the optimizers among the script's objects or, if there are none, all optimizers.

    The caller also notes the steps of those that other_optimizers.py accepts.
    """

    def __init__(self, objects: Mapping[str, object]) -> None:
        self._engines = {name: it for name, it in objects.items() if deepspeed.is_engine(it)}
        self._given = {
            name: it
            for name, it in objects.items()
            if isinstance(it, Optimizer)
            if not any(deepspeed.is_optimizer_of(engine, it) for engine in self._engines.values())
        }
        for name, engine in self._engines.items():
            if (optimizer := deepspeed.optimizer_of(engine)) is not None:
                self._given[name] = optimizer
        self._used: weakref.WeakKeyDictionary[Optimizer, _UsedGradient] = (
            weakref.WeakKeyDictionary()
        )
        # The optimizers that have stepped in the current iteration, in this order.
        self._stepped: dict[Optimizer, None] = {}
        # An optimizer has stepped in the current iteration, or the script has called `memory.step()`.
        self.has_stepped = False

    def followed(self, optimizer: Optimizer) -> Optimizer | None:
        """Return the optimizer, or the given one that wraps it, or None if it is not followed."""
        first_group = next(iter(groups_of(optimizer)), None)
        for given in self._given.values():
            # A wrapper may list the groups of several optimizers, as torchao's CPU offload does.
            if given is optimizer or any(group is first_group for group in groups_of(given)):
                return given
        return None if self._given else optimizer

    def note_step(self, optimizer: Optimizer) -> None:
        self.has_stepped = True
        self._stepped[optimizer] = None
        if (gradient := _first_gradient(optimizer)) is not None:
            self._used[optimizer] = _UsedGradient(weakref.ref(gradient), writes_to(gradient))

    def note_own_step(self) -> None:
        """Note a `memory.step()`. It does not say which gradients were used, so all stay saved."""
        self.has_stepped = True
        self._stepped |= dict.fromkeys(self._given.values())

    def end_step(self) -> bool:
        """Clear `has_stepped`, and return whether a checkpoint may be saved now.

        It may not while an optimizer is accumulating gradients that cannot be saved.
        """
        others = [] if self._given else [it for it in self._used if it not in self._stepped]
        self.has_stepped = False
        self._stepped = {}
        if any(map(deepspeed.is_accumulating, self._engines.values())):
            return False
        return not any(map(self._has_new_gradients, others))

    def learning_rates(self) -> dict[str, list[float]]:
        """Return the rates of the optimizers that have stepped. This may wait for a GPU."""
        names = {optimizer: name for name, optimizer in self._given.items()}
        return {
            names.get(optimizer, f"optimizer {number}"): [
                float(group.get("lr") or 0.0) for group in optimizer.param_groups
            ]
            for number, optimizer in enumerate(self._stepped)
        }

    def unused_gradients(self) -> Gradients:
        return {
            name: {
                index: parameter.grad if local_of(parameter.grad).any() else None
                for index, parameter in enumerate(parameters_of(optimizer))
                if parameter.grad is not None
            }
            for name, optimizer in self._given.items()
            if name not in self._engines and self._has_new_gradients(optimizer)
        }

    def restore_gradients(self, gradients: Gradients) -> None:
        """Call this after the final load, when the optimizers have all of their groups."""
        for name in gradients.keys() & self._given.keys():
            parameters = parameters_of(self._given[name])
            for index, gradient in gradients[name].items():
                parameter = parameters[index]
                saved = torch.zeros_like(parameter) if gradient is None else gradient
                if parameter.grad is None or parameter.grad.is_sparse or saved.is_sparse:
                    parameter.grad = saved
                else:
                    # A CUDA graph may hold the address of the existing gradient.
                    overwrite(parameter.grad, saved)

    def _has_new_gradients(self, optimizer: Optimizer) -> bool:
        gradient = _first_gradient(optimizer)
        if gradient is None:
            return False
        used = self._used.get(optimizer)
        return used is None or used.tensor() is not gradient or used.writes != writes_to(gradient)


def _first_gradient(optimizer: Optimizer) -> torch.Tensor | None:
    gradients = (it.grad for group in groups_of(optimizer) for it in group["params"])
    return next((gradient for gradient in gradients if gradient is not None), None)
