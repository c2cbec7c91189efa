"""Replaces methods of one object of a trainer, where the trainer offers no hook."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

from everstep.integrations.versions import OLDEST, lacks


def override_methods(owner: Any, *methods: Callable[..., Any]) -> Callable[[], None]:
    """Replace each method of `owner` by the one in `methods` that has the same name.

    Afterwards `owner.NAME(...)` calls `method(original, ...)`. Return a function that undoes this.
    Raises ConfigError if the installed version of the library lacks one of the methods.
    """
    return _override(owner, {method.__name__: method for method in methods})


def wrap_methods(owner: Any, wrapper: Callable[..., Any], *names: str) -> Callable[[], None]:
    """Do as `override_methods`, with one replacement for all the methods of these names."""
    return _override(owner, dict.fromkeys(names, wrapper))


def _override(owner: Any, methods: Mapping[str, Callable[..., Any]]) -> Callable[[], None]:
    earlier = {name: vars(owner)[name] for name in methods if name in vars(owner)}
    for name, method in methods.items():
        original = getattr(owner, name, None)
        if original is None:
            # The owner may be of a subclass that the script or another library has defined.
            packages = (kind.__module__.partition(".")[0] for kind in reversed(type(owner).__mro__))
            library = next(package for package in packages if package in OLDEST)
            raise lacks(library, f"{type(owner).__name__}.{name}")
        setattr(owner, name, functools.partial(method, original))

    def undo() -> None:
        for name in methods:
            vars(owner).pop(name, None)
        vars(owner).update(earlier)

    return undo
