"""Finds lists and dicts of tensors that have the shapes of the trained parameters.

Many averages of the weights are no modules, but keep such a copy and update it in place. The
`shadow_params` of torch_ema and of diffusers are examples.
"""

import collections
import contextlib
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from everstep.state.inspection.script_variables import STATEFUL, find_objects

# A copy of a `state_dict()` has buffers too, such as three for the two parameters of a BatchNorm.
ENTRIES_PER_PARAMETER_MAX = 4


class WeightCopy:
    """The tensors of one such list or dict. It does not keep them alive."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._references = list(map(weakref.ref, tensors))

    def state_dict(self) -> dict[str, Tensor]:
        """Return the tensors, or an empty dict if the script has dropped or replaced any."""
        tensors = [it for reference in self._references if (it := reference()) is not None]
        if len(tensors) < len(self._references):
            return {}
        return {str(index): tensor for index, tensor in enumerate(tensors)}

    @torch.no_grad()
    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        for name, tensor in self.state_dict().items():
            tensor.copy_(state[name])


def find_objects_and_copies(trained: Sequence[Tensor]) -> dict[str, Any]:
    """Return the script's modules, optimizers, scalers and WeightCopies, as `find_objects` does."""
    found: dict[str, Any] = {}
    for variable, value in find_objects((*STATEFUL, dict, list)).items():
        if isinstance(value, STATEFUL):
            found[variable] = value
            continue
        # A lazy or a nested tensor has no shape.
        with contextlib.suppress(RuntimeError):
            if tensors := _copied_weights(value, trained):
                found[variable] = WeightCopy(tensors)
    return found


def _copied_weights(container: Any, trained: Sequence[Tensor]) -> list[Tensor]:
    # A subclass may run any code when it is read.
    if type(container) not in (dict, collections.OrderedDict, list):
        return []
    if not len(trained) <= len(container) <= ENTRIES_PER_PARAMETER_MAX * len(trained):
        return []
    values = list(container.values() if isinstance(container, dict) else container)
    own = {id(it) for parameter in trained for it in (parameter, parameter.grad)}
    tensors = [
        it for it in values if type(it) in (Tensor, torch.nn.Parameter) and id(it) not in own
    ]
    shapes = collections.Counter(it.shape for it in tensors)
    return tensors if shapes >= collections.Counter(it.shape for it in trained) else []


def identity_of(found: object) -> object:
    """Return an object that stays the same when a later search finds `found` again."""
    return found.state_dict().get("0", found) if isinstance(found, WeightCopy) else found


def weak_reference(found: object) -> Callable[[], Any]:
    """Return a function that gives the found object, or None once the script has dropped it."""
    if isinstance(found, WeightCopy):
        return lambda: found if found.state_dict() else None
    return weakref.ref(found)
