"""Puts a module's own parameters back for a moment, while `torch.func` has replaced them.

`functional_call` runs a module with other tensors in the place of its parameters. Within `vmap` or
`grad` these *stand-ins* have no storage, and neither do newly created tensors. If such a forward
pass begins a step, Everstep may have to send, load or save the state at that point, which needs the
real parameters.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from everstep.torch_private.modules import own_parameters
from everstep.torch_private.tracing import outside_of_transforms


class _Slot(NamedTuple):
    """A parameter, and its place in a submodule's `_parameters` dict, the `table`."""

    table: dict[str, Any]
    name: str
    parameter: object

    @property
    def has_stand_in(self) -> bool:
        current = self.table.get(self.name)
        return current is not self.parameter and _is_stand_in(current)


class StandIns:
    """Remembers the parameters that a module had when it was wrapped, and their attribute names."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._slots = [
            _Slot(table, name, parameter)
            for table in map(own_parameters, module.modules())
            for name, parameter in table.items()
        ]

    @contextlib.contextmanager
    def set_aside(self) -> Iterator[None]:
        """Restore the module's own parameters and suspend torch.func transforms for the block."""
        replaced = [(slot, slot.table[slot.name]) for slot in self._slots if slot.has_stand_in]
        for slot, _ in replaced:
            slot.table[slot.name] = slot.parameter
        try:
            with outside_of_transforms():
                yield
        finally:
            for slot, stand_in in replaced:
                slot.table[slot.name] = stand_in


def _is_stand_in(value: object) -> bool:
    """Return whether this is a temporary tensor in the place of a parameter.

    A Parameter never counts as temporary: a script or FSDP may have replaced the original for good.
    """
    return isinstance(value, torch.Tensor) and not isinstance(value, torch.nn.Parameter)
