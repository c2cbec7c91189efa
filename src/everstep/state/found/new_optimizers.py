"""Makes an optimizer again that the loop has made, as a script does when it unfreezes layers.

That is possible for one of torch's own classes whose parameters are all in the passed modules. Any
other is a late object, which only the script can make.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from torch.optim import Optimizer

from everstep.signatures import signature_of
from everstep.state.manifest import SCALARS
from everstep.state.packing import pack, unpack

Modules = Mapping[str, torch.nn.Module]


class Recipe(msgspec.Struct, frozen=True):
    """The arguments of an optimizer's constructor. This is a stored format."""

    # Each parameter is the name of a passed module, and an index among that module's parameters.
    groups: list[list[tuple[str, int]]]
    # This is a packed dict.
    defaults: bytes


def recipe_of(optimizer: Optimizer, modules: Modules) -> Recipe | None:
    """Return None if only the script can make this optimizer."""
    kind = type(optimizer)
    if _class_named(kind.__name__) is not kind or not all(
        map(_is_plain, optimizer.defaults.values())
    ):
        return None
    if (groups := groups_in(optimizer, modules)) is None:
        return None
    accepted = signature_of(kind).parameters
    return Recipe(groups, pack({k: it for k, it in optimizer.defaults.items() if k in accepted}))


def groups_in(optimizer: Optimizer, modules: Modules) -> list[list[tuple[str, int]]] | None:
    """Return the groups as a recipe has them, or None if a parameter is in no passed module."""
    places = {
        id(parameter): (name, index)
        for name, module in sorted(modules.items())
        for index, parameter in enumerate(module.parameters())
    }
    groups = [list(map(id, group["params"])) for group in optimizer.param_groups]
    if not all(it in places for group in groups for it in group):
        return None
    return [[places[it] for it in group] for group in groups]


def make_optimizer(class_name: str, recipe: Recipe, modules: Modules) -> Optimizer:
    """Return a new optimizer, into which the saved state can be loaded."""
    parameters = {name: list(it.parameters()) for name, it in modules.items()}
    groups = [{"params": [parameters[name][at] for name, at in it]} for it in recipe.groups]
    optimizer: Optimizer = _class_named(class_name)(groups, **unpack(recipe.defaults))
    return optimizer


def _class_named(name: str) -> Any:
    kind = vars(torch.optim).get(name)
    return kind if isinstance(kind, type) and issubclass(kind, Optimizer) else None


def _is_plain(setting: object) -> bool:
    items = setting if isinstance(setting, tuple | list) else [setting]
    return SCALARS.issuperset(map(type, items))
