"""Puts a module's own parameters back for a moment, while `torch.func` has replaced them.

`functional_call` runs a module with other tensors in the place of its parameters. Within `vmap` or
`grad` these *stand-ins* have no storage, and neither do newly created tensors. If such a forward
pass begins a step, Everstep may have to send, load or save the state at that point, which needs the
real parameters.
"""

import contextlib
from collections.abc import Iterator

import torch

from everstep.collectives.torch_private import outside_of_transforms, own_parameters


class StandIns:
    """Remembers the parameters that a module had when it was wrapped, and their attribute names."""

    def __init__(self, module: torch.nn.Module) -> None:
        # A table is a submodule's `_parameters` dict. A place is (table, name, parameter).
        tables = map(own_parameters, module.modules())
        self._places = [(table, *entry) for table in tables for entry in table.items()]

    @contextlib.contextmanager
    def set_aside(self) -> Iterator[None]:
        """Restore the module's own parameters and suspend torch.func transforms for the block."""
        replaced = [
            (table, name, parameter, table[name])
            for table, name, parameter in self._places
            if table.get(name) is not parameter and _is_stand_in(table.get(name))
        ]
        for table, name, parameter, _ in replaced:
            table[name] = parameter
        try:
            with outside_of_transforms():
                yield
        finally:
            for table, name, _, stand_in in replaced:
                table[name] = stand_in


def _is_stand_in(value: object) -> bool:
    """Return whether this is a temporary tensor in the place of a parameter.

    A Parameter never counts as temporary: a script or FSDP may have replaced the original for good.
    """
    return isinstance(value, torch.Tensor) and not isinstance(value, torch.nn.Parameter)
