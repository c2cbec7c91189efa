"""Puts a module's own parameters back for a moment, while `torch.func` has replaced them.

`functional_call` runs a module with other tensors in the place of its parameters. Within `vmap` or
`grad` these stand-ins have no memory, and neither has any new tensor. If such a forward pass begins
a step, the state may be sent, replaced or saved at that point. That needs the real parameters.
"""

import contextlib
from collections.abc import Iterator

import torch

from everstep.collectives.torch_private import outside_of_transforms, own_parameters


class StandIns:
    """Knows where a module had its parameters when it was wrapped."""

    def __init__(self, module: torch.nn.Module) -> None:
        tables = map(own_parameters, module.modules())
        self._places = [(table, *entry) for table in tables for entry in table.items()]

    @contextlib.contextmanager
    def set_aside(self) -> Iterator[None]:
        """Within this block the module has its own parameters, and no transform is at work."""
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

    Another Parameter is not: a script or FSDP may have replaced the original for good.
    """
    return isinstance(value, torch.Tensor) and not isinstance(value, torch.nn.Parameter)
