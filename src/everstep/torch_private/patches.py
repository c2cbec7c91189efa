"""Replaces a function of torch's for as long as somebody needs that.

Several Managers may run in one process, on several threads, and end in any order.
"""

import dataclasses
import inspect
import threading
from collections.abc import Callable
from typing import Any

Undo = Callable[[], None]


@dataclasses.dataclass
class _Patch:
    original: object
    replacement: object
    users: int = 0


_patches: dict[tuple[object, str], _Patch] = {}
_lock = threading.RLock()


def replace(owner: object, name: str, make: Callable[[Any], object]) -> Undo:
    """Replace `owner`'s attribute `name` with `make(original)`, unless it is replaced already.

    Call the result once. The original comes back when every caller has done so.
    """
    with _lock:
        if not is_replaced(owner, name):
            original = _own(owner, name)
            replacement = make(original)
            setattr(owner, name, replacement)
            _patches[owner, name] = _Patch(original, replacement)
        patch = _patches[owner, name]
        patch.users += 1

    def undo() -> None:
        with _lock:
            patch.users -= 1
            if patch.users == 0:
                del _patches[owner, name]
                # Another library may have wrapped our function since, and must keep its patch.
                if _own(owner, name) is patch.replacement:
                    setattr(owner, name, patch.original)

    return undo


def _own(owner: object, name: str) -> object:
    """Return what a module or a class itself holds under this name, or a function's attribute."""
    return getattr(owner, name) if inspect.isfunction(owner) else vars(owner)[name]


def is_replaced(owner: object, name: str) -> bool:
    return (owner, name) in _patches
