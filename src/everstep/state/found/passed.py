"""Lists what the objects that the script has passed cover already, so that it is not saved twice."""

from typing import Any, NamedTuple

import torch

from everstep.state.contents import classes, deepspeed
from everstep.state.contents.optimizers import unwrapped
from everstep.state.found.kinds import DEPTH_MAX, Kind, Kinds
from everstep.state.manifest import SCALARS
from everstep.state.objects import Objects
from everstep.state.param_groups import groups_of
from everstep.state.stateful import has_state_dict

# This is the scope of a passed object in the names of places.
SCOPE = "objects:"


class Outline(NamedTuple):
    """A module's layers by name, and its parameters."""

    layers: list[tuple[str, torch.nn.Module]]
    parameters: list[torch.nn.Parameter]


class Passed:
    """The identities within the passed objects. They are valid until the training continues."""

    def __init__(self, objects: Objects, kinds: Kinds) -> None:
        self._kinds = kinds
        self.objects = objects
        self.ids: set[int] = set()
        self._outlines: dict[int, Outline] = {}
        for it in objects.by_name.values():
            self._add(it, 0)

    def outline_of(self, module: torch.nn.Module) -> Outline:
        """Return all of a passed module, or those parts of another that no passed one has."""
        if id(module) not in self._outlines:
            layers = [it for it in module.named_modules() if id(it[1]) not in self.ids]
            own = {id(it): it for _, layer in layers for it in layer.parameters(recurse=False)}
            self._outlines[id(module)] = Outline(layers, list(own.values()))
        return self._outlines[id(module)]

    def _add(self, value: Any, depth: int) -> None:
        kind = self._kinds.of(value)
        if kind is Kind.CONSTANT or id(value) in self._outlines or depth > DEPTH_MAX:
            return
        is_new = id(value) not in self.ids
        self.ids.add(id(value))
        if kind is Kind.MODULE:
            self._add_module(value, depth)
        elif kind is Kind.OPTIMIZER:
            self.ids.update(map(id, (unwrapped(value), getattr(value, "state", value))))
            for group in groups_of(value):
                self.ids.update(map(id, (group, *group["params"])))
        elif is_new and kind in (Kind.CONTAINER, Kind.OPEN) and not has_state_dict(type(value)):
            items = self._kinds.items_of(value) or classes.attributes_of(value).values()
            if not SCALARS.issuperset(map(type, items)):
                for item in items:
                    self._add(item, depth + 1)

    def _add_module(self, module: torch.nn.Module, depth: int) -> None:
        outline = Outline(list(module.named_modules()), list(module.parameters()))
        self._outlines[id(module)] = outline
        self.ids.update(id(layer) for _, layer in outline.layers)
        self.ids.update(map(id, outline.parameters))
        if deepspeed.is_engine(module):
            parts = deepspeed.parts_of(module).values()
            for part in (module.optimizer, deepspeed.optimizer_of(module), *parts):
                self._add(part, depth + 1)
