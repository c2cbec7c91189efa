"""Calls a function when other code imports a module, without importing that module itself.

Everstep's code runs in a worker before the script does, and must not import torch or a trainer:
that takes seconds, and the script may set variables first that the import reads.

Merely looking for a module, as libraries do to see whether it is installed, calls nothing.

This file imports nothing of Everstep's, so that every layer may use it.
"""

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def before_import(name: str, function: Callable[[], None]) -> None:
    """Call `function` whenever the code of the module `name` is about to run."""
    _hooks_of(name).before.append(function)


def after_import(name: str, function: Callable[[ModuleType], None]) -> None:
    """Call `function(module)` whenever the code of the module `name` has run without an error.

    If the module is imported already, `function` is also called at once.
    """
    _hooks_of(name).after.append(function)
    if (module := sys.modules.get(name)) is not None:
        function(module)


class _Hooks:
    """The functions to call for one module, in the order in which they were given."""

    def __init__(self) -> None:
        self.before: list[Callable[[], None]] = []
        self.after: list[Callable[[ModuleType], None]] = []


class _Finder:
    """An entry of `sys.meta_path`. It lets other finders find a module, and wraps its loader."""

    def __init__(self) -> None:
        self.hooks: dict[str, _Hooks] = {}
        # Another library's finder may ask all finders in turn, and so ask this one again. Python
        # holds its import lock during `find_spec`, so no other thread sees these names.
        self._being_found: set[str] = set()

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self.hooks or name in self._being_found:
            return None
        self._being_found.add(name)
        try:
            finders = [finder for finder in sys.meta_path if hasattr(finder, "find_spec")]
            specs = (finder.find_spec(name, path, target) for finder in finders)
            spec = next(filter(None, specs), None)
        finally:
            self._being_found.remove(name)
        # A namespace package has no loader, and no code to run.
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _Loader(spec, self.hooks[name])  # type: ignore[assignment]
        return spec


class _Loader:
    """Stands for a module's own loader until the module runs.

    That loader is not patched, since it may serve other modules too, as a zip importer does.
    """

    def __init__(self, spec: ModuleSpec, hooks: _Hooks) -> None:
        self._spec = spec
        self._own_loader: Any = spec.loader
        self._hooks = hooks

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own_loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._spec.loader = self._own_loader
        module.__loader__ = self._own_loader
        for before in self._hooks.before:
            before()
        self._own_loader.exec_module(module)
        for after in self._hooks.after:
            after(module)


_FINDER = _Finder()


def _hooks_of(name: str) -> _Hooks:
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
    return _FINDER.hooks.setdefault(name, _Hooks())
