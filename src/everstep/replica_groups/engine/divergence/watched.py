"""Finds the parameters of the modules and optimizers that the script gave to its Manager.

The members compare these *watched* parameters, one part of their bytes in each step
(comparison.py). A `Layout` divides the bytes into those parts (weight_parts.py). Making one is too
slow for every step, so it is kept until the script adds, removes or moves a parameter.
"""

from collections.abc import Iterator, Mapping
from operator import is_

from torch import Tensor

from everstep.replica_groups.engine.divergence.weight_parts import Layout, Watched
from everstep.replica_groups.engine.state.registry import Registry
from everstep.torch_private.modules import tables_of


class WatchedParameters:
    """The parameters of the registered modules and optimizers, each of them once.

    They are collected again whenever one was added, removed or replaced.
    """

    def __init__(self, registry: Registry, parts_max: int, host: str) -> None:
        """The parameters are divided into at most `parts_max` parts.

        `host` is the device type that counts as host memory, which is "cpu" except in tests.
        """
        self._parts_max = parts_max
        self._host = host
        self._registry = registry
        # How often the registry had changed when the layout was made.
        self._changes_at_layout = 0
        # The next two fields let `layout` notice a change without walking through the modules.
        # `_tables` has the very dicts in which torch keeps each module's parameters and children.
        # So a parameter that the script adds or replaces shows up in them.
        self._tables: list[Mapping[str, object]] = []
        # The objects in `_tables` and in the optimizers' groups when the layout was made.
        self._objects_at_layout: list[object] = []
        self._layout: Layout | None = None

    def layout(self, step: int) -> Layout:
        """Return the current layout. This is cheap unless something has changed.

        A parameter's values may have moved to another address, as after `module.to()`. That is
        checked only for the part that is compared in `step`.
        """
        layout = self._layout
        if layout is not None and self._is_unchanged() and layout.is_current(step % layout.parts):
            return layout
        return self.rebuild_layout()

    def watched(self) -> tuple[Watched, ...]:
        """Return the current parameters. Unlike `layout`, this ignores a move of their storage."""
        if self._layout is not None and self._is_unchanged():
            return self._layout.watched
        return self.rebuild_layout().watched

    def rebuild_layout(self) -> Layout:
        """Collect all parameters again, and return their new layout."""
        self._tables = [
            table for module in self._registry.modules.values() for table in tables_of(module)
        ]
        self._changes_at_layout = self._registry.changes
        self._objects_at_layout = self._current_objects()
        found: dict[int, Watched] = {}
        for name, parameter in self._named_parameters():
            found.setdefault(id(parameter), Watched(name, parameter))
        self._layout = Layout([*found.values()], self._parts_max, self._host)
        return self._layout

    def _is_unchanged(self) -> bool:
        if self._changes_at_layout != self._registry.changes:
            return False
        now = self._current_objects()
        return len(now) == len(self._objects_at_layout) and all(
            map(is_, now, self._objects_at_layout, strict=True)
        )

    def _current_objects(self) -> list[object]:
        """Return the objects that are in the modules' tables and the optimizers' groups now."""
        objects: list[object] = []
        for table in self._tables:
            objects += table.values()
        for optimizer in self._registry.optimizers.values():
            for group in optimizer.param_groups:
                objects += group["params"]
        return objects

    def _named_parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each parameter with its name for messages. A parameter may come several times."""
        for name, module in self._registry.modules.items():
            for path, parameter in module.named_parameters():
                yield f"{path} of {name!r}", parameter
        for name, optimizer in self._registry.optimizers.items():
            for number, group in enumerate(optimizer.param_groups):
                for index, parameter in enumerate(group["params"]):
                    yield f"parameter {index} of group {number} of {name!r}", parameter
