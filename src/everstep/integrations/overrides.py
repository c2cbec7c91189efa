"""Replaces methods and other attributes of a trainer's objects, where the trainer offers no hook.

Each function takes effect at once. Its result undoes that when it is closed, as by `with`.
"""

import functools
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from everstep.integrations.versions import OLDEST, lacks

# The method that a replacement gets as its first argument.
Original = Callable[..., Any]


def replaced(owner: object, /, **values: object) -> ExitStack:
    """Set these attributes of `owner`, none of which may be a property."""
    undo = ExitStack()
    for name, value in values.items():
        if name in vars(owner):
            undo.callback(setattr, owner, name, vars(owner)[name])
        else:
            undo.callback(delattr, owner, name)
        setattr(owner, name, value)
    return undo


def override_methods(owner: Any, *methods: Callable[..., Any]) -> ExitStack:
    """Replace each method of `owner` by the one in `methods` that has the same name.

    Afterwards `owner.NAME(...)` calls `method(original, ...)`. Raises ConfigError if the installed
    version of the library lacks one of the methods.
    """
    return _override(owner, {method.__name__: method for method in methods})


def wrap_methods(owner: Any, wrapper: Callable[..., Any], *names: str) -> ExitStack:
    """Do as `override_methods`, with one replacement for all the methods of these names."""
    return _override(owner, dict.fromkeys(names, wrapper))


def _override(owner: Any, methods: Mapping[str, Callable[..., Any]]) -> ExitStack:
    for name in methods:
        if getattr(owner, name, None) is None:
            # The owner may be of a subclass that the script or another library has defined.
            packages = (kind.__module__.partition(".")[0] for kind in reversed(type(owner).__mro__))
            library = next(package for package in packages if package in OLDEST)
            raise lacks(library, f"{type(owner).__name__}.{name}")
    bound = {name: functools.partial(it, getattr(owner, name)) for name, it in methods.items()}
    return replaced(owner, **bound)
