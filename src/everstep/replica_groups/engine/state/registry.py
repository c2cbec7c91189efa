"""The one list of what the script has handed to its Manager.

`manager.register()`, es.DistributedDataParallel and es.Optimizer add to it. Together, these *parts*
are the state that a restarted group copies and a checkpoint holds.
"""

import dataclasses
import itertools
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import torch

from everstep.errors import ConfigError

Save = Callable[[], Mapping[str, object]]
Load = Callable[[dict[str, object]], object]
# This returns pairs: a tensor that has moved on since the last step, and its value at that step.
Rollback = Callable[[], Iterable[tuple[torch.Tensor, torch.Tensor]]]

_NAME_IS_TAKEN = "{!r} is already registered; give the second object a different name"
_WHICH_IS_REPLACED = (
    "the script wraps another {name} during training, and already has several. Pass name= with "
    "the one that it replaces ({taken}), or with a new name"
)


@dataclasses.dataclass(frozen=True)
class Part:
    """One registered object, whose state `save` reads and `load` sets."""

    name: str
    save: Save
    load: Load
    # The object itself, if known. Modules, optimizers and dicts get special treatment, and the
    # search for unregistered state looks at every owner.
    owner: object = None
    # False if the owner's weights are meant to differ between the groups, as DiLoCo's local ones.
    is_compared: bool = True
    # This looks for objects that the script makes without registering them, as an optimizer does
    # for its schedulers. `LiveState.load_late` calls it.
    discover_objects: Callable[[], None] | None = None
    # The script has registered this itself, as opposed to wrapping it.
    is_scripts: bool = False


class WrappedOptimizer(NamedTuple):
    """An optimizer whose steps the groups vote on."""

    # The torch optimizer within the es.Optimizer, or None within a wrapper of the script's own.
    inner: torch.optim.Optimizer | None
    # This runs before the group joins, while no other group waits for it.
    prepare: Callable[[], object]


class Registry:
    """The script's objects by their names, in the order of their registration."""

    def __init__(self) -> None:
        self.parts: dict[str, Part] = {}
        # These two have the owners whose weights are equal in all groups.
        self.modules: Mapping[str, torch.nn.Module] = {}
        self.optimizers: Mapping[str, torch.optim.Optimizer] = {}
        self.wrapped_optimizers: dict[str, WrappedOptimizer] = {}
        # What a step changes before it commits, by the name of the module: buffers, for example.
        self.rollbacks: dict[str, Rollback] = {}
        # For each default name, the numbered names that it has led to.
        self._numbered: dict[str, list[str]] = {}
        # How often a part was added or replaced. What is derived from the parts holds until then.
        self.changes = 0

    def add(self, part: Part, *, may_replace: bool = False) -> None:
        if part.name in self.parts and not may_replace:
            raise ConfigError(_NAME_IS_TAKEN.format(part.name))
        self.parts[part.name] = part
        self.changes += 1
        owners = [(each.name, each.owner) for each in self.parts.values() if each.is_compared]
        self.modules = {name: it for name, it in owners if isinstance(it, torch.nn.Module)}
        self.optimizers = {name: it for name, it in owners if isinstance(it, torch.optim.Optimizer)}

    def default_name(self, name: str, wrapped: object, *, may_replace: bool) -> str:
        """Return `name` for the first object, and then "NAME_2", "NAME_3" and so on.

        With `may_replace` the training has begun, and the object takes the place of the first one.
        A number would not do then, since a restarted script has not made the same objects before.
        """
        numbered = self._numbered.setdefault(name, [])
        if may_replace and numbered:
            taken = ", ".join(map(repr, [name, *numbered]))
            raise ConfigError(_WHICH_IS_REPLACED.format(name=name, taken=taken))
        if may_replace or name not in self.parts:
            return name
        for taken in filter(self.parts.__contains__, [name, *numbered]):
            optimizer = self.wrapped_optimizers.get(taken)
            if wrapped is (self.parts[taken].owner if optimizer is None else optimizer.inner):
                raise ConfigError(f"this {name} is already registered as {taken!r}: wrap it once")
        candidates = (f"{name}_{number}" for number in itertools.count(2))
        numbered.append(next(it for it in candidates if it not in self.parts))
        return numbered[-1]

    def check_not_replaced(self, name: str, owner: object) -> None:
        """Raise ConfigError if another object than `owner` has since been given this name."""
        if self.parts[name].owner is not owner:
            raise ConfigError(_NAME_IS_TAKEN.format(name))

    def optimizer_state(self, module: torch.nn.Module) -> list[torch.Tensor]:
        """Return the tensors that the optimizers keep for this module's parameters."""
        return [
            value
            for optimizer in self.optimizers.values()
            for parameter in module.parameters()
            for _, value in sorted(optimizer.state.get(parameter, {}).items())
            if isinstance(value, torch.Tensor)
        ]
