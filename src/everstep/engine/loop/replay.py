"""Takes back what a script does on its way to the place of a state that it has got.

A script can only begin at a top, or at the top of an epoch. Suppose that the state is from a later
place: the job was stopped in a validation, or this group returns in the middle of an epoch. The
script then runs lines again whose effect the state has already. They update an average, raise a
counter, or step a scheduler.

The engine applies no step meanwhile, but cannot hold those lines back. So the script's objects are
copied, and loaded again when the script has reached the place.
"""

import copy
from collections.abc import Collection, Iterator
from typing import Any

import torch

from everstep.engine.loop.place import Offset, Place
from everstep.engine.state.live_state import LiveState
from everstep.errors import ConfigError
from everstep.recovery.packing import pack, unpack

# An object with more numbers than this is no counter, and decides nothing about the script's course.
PLAIN_ELEMENTS_MAX = 1024


class Replay:
    """One script's way to `goal`."""

    def __init__(self, goal: Place, live_state: LiveState, unchanged: Collection[str]) -> None:
        """`unchanged` names the parts that only a committed step changes."""
        self.goal = goal
        self.offset = Offset()
        # The script has yet to reach the call of `manager.enumerate()` that has the goal's top.
        self.is_before_top = goal.call > 0
        self._live_state = live_state
        self._copies = {
            name: self._copy(name, state)
            for name, state in live_state.recovered.items()
            if name not in unchanged and name.rpartition(".")[0] not in unchanged
        }

    @property
    def repeats_steps(self) -> bool:
        """Whether the state has the script's next step already."""
        return self.is_before_top or self.offset.steps < self.goal.offset.steps

    @property
    def has_arrived(self) -> bool:
        return not self.is_before_top and self.offset >= self.goal.offset

    def rewind_values(self) -> None:
        """Give the counters their values at the top, so that the script takes the same course."""
        if self.goal.values_at_top:
            values = unpack(self.goal.values_at_top)
            self._live_state.load_parts(values, values)

    def restore(self) -> None:
        for name, state in self._copies.items():
            # The script may keep what it is given, and change it.
            self._live_state.load_parts({name: self._copy(name, state, is_on_host=True)}, [name])

    def _copy(self, name: str, state: object, *, is_on_host: bool = False) -> object:
        registry = self._live_state.registry
        copies: dict[int, Any] = {}
        for tensor in _tensors_in(state):
            if name in registry.wrapped_optimizers and tensor.numel() > 1:
                # These are its moments, which do not change without a step.
                copies[id(tensor)] = tensor
            elif name in registry.modules:
                copies[id(tensor)] = tensor if is_on_host else tensor.detach().to("cpu", copy=True)
            else:
                copies[id(tensor)] = tensor.detach().clone()
        return copy.deepcopy(state, copies)


def plain_values(live_state: LiveState, others: Collection[str]) -> bytes:
    """Return the state of the script's counters and other small objects, for `values_at_top`."""
    values = {}
    for name, part in live_state.registry.parts.items():
        is_large = isinstance(part.owner, torch.nn.Module | torch.optim.Optimizer)
        if is_large or name in others or name.rpartition(".")[0] in others:
            continue
        state = dict(part.save())
        if sum(tensor.numel() for tensor in _tensors_in(state)) <= PLAIN_ELEMENTS_MAX:
            values[name] = state
    try:
        return pack(values) if values else b""
    except ConfigError:
        # `LiveState.check` reports a value that cannot be saved, with its name.
        return b""


def _tensors_in(state: object) -> Iterator[torch.Tensor]:
    if isinstance(state, torch.Tensor):
        yield state
    elif isinstance(state, dict | list | tuple):
        for each in state.values() if isinstance(state, dict) else state:
            yield from _tensors_in(each)
