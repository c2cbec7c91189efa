"""Copies the script's registered objects, to undo the script's changes during a replay.

A script that resumes or rejoins runs up to the place where its loaded state was saved. That state
already includes the effect of those lines, such as an incremented counter. The loop's state machine
says when to copy and restore (core/loop/phases.py). What only a committed step changes needs no
copy: the wrapped modules, the trained parameters, the optimizers' moments and the samplers. The
other tensors are copied into host memory, since the GPU may have no room for them.

That can take longer than many steps, so no hang timeout applies to it: a group that was evicted for
it would only have to fetch the state again. The script's own functions may hang, and stay timed.
"""

import copy
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.state.live_state import ENGINE_PART, LiveState
from everstep.replica_groups.engine.state.registry import Part
from everstep.replica_groups.engine.state.wrapped_modules import WrappedModules
from everstep.torch_private.tensors import writes_unnoticed


class _Copy(NamedTuple):
    # This is None if the script had yet to register the part.
    part: Part | None
    # The plain values in this state are copies, and its tensors are the script's own.
    state: object
    # Each of those tensors that may change, and its value.
    values: list[tuple[torch.Tensor, torch.Tensor]]


class ObjectCopies:
    """Copies the registered objects before a replay, and restores them after it."""

    def __init__(self, live_state: LiveState, modules: WrappedModules) -> None:
        self._live_state = live_state
        self._registry = live_state.registry
        self._modules = modules
        self._copies: dict[str, _Copy] = {}

    def take(self, runtime: MemberRuntime) -> None:
        """Copy the state of each object that the script's own code may change."""
        parts = self._registry.parts
        trained = {
            parameter.untyped_storage()
            for optimizer in self._registry.optimizers.values()
            for group in optimizer.param_groups
            for parameter in group["params"]
            if type(parameter) is torch.nn.Parameter
        }
        # A `Part` is one registered object. `recovered` is the state from a donor or a checkpoint,
        # which may also have objects that the script has yet to register.
        for name in filter(self._may_change, {**parts, **self._live_state.recovered}):
            part = parts.get(name)
            state = self._live_state.recovered[name] if part is None else dict(part.save())
            is_optimizer = name in self._registry.wrapped_optimizers
            tensors = [
                tensor
                for tensor in _tensors_in(state)
                if not (is_optimizer and tensor.numel() > 1) and not _is_among(tensor, trained)
            ]
            with runtime.copying("state"):
                values = [(tensor, tensor.detach().to("cpu", copy=True)) for tensor in tensors]
            self._copies[name] = _Copy(part, _with_same_tensors(state), values)

    def restore(self, runtime: MemberRuntime) -> None:
        """Load the copies. The script may be between a forward pass and its backward pass."""
        for name, (part, state, values) in self._copies.items():
            # A part that has been replaced since has got its state from the job.
            if part is not None and self._registry.parts[name] is not part:
                continue
            # A part's own tensors return to the devices that they were on.
            own_state = None if part is None else {name: state}
            with writes_unnoticed(list(_tensors_in(state))):
                with runtime.copying("state"):
                    for tensor, value in values:
                        tensor.detach().copy_(value)
                # The script may keep what it is given, and change it.
                self._live_state.load_parts({name: _with_same_tensors(state)}, [name], own_state)

    def drop(self) -> None:
        self._copies = {}

    def _may_change(self, name: str) -> bool:
        """Return whether the script's own lines may change this part."""
        # The sources are Everstep's samplers and loaders.
        others = {ENGINE_PART, *self._modules.names, *self._live_state.positions.sources}
        return name not in others and name.rpartition(".")[0] not in others


def _is_among(tensor: torch.Tensor, storages: set[torch.UntypedStorage]) -> bool:
    is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided
    return is_plain and tensor.untyped_storage() in storages


def _with_same_tensors(state: object) -> object:
    """Return a deep copy of the state that shares its tensors with the original."""
    tensors: dict[int, Any] = {id(tensor): tensor for tensor in _tensors_in(state)}
    return copy.deepcopy(state, tensors)


def _tensors_in(state: object) -> Iterator[torch.Tensor]:
    if isinstance(state, torch.Tensor):
        yield state
    elif isinstance(state, dict | list | tuple):
        for each in state.values() if isinstance(state, dict) else state:
            yield from _tensors_in(each)
