"""Tells a Manager when its thread begins to iterate over a DataLoader. torch has no such hook."""

import functools
import threading
from collections.abc import Callable
from typing import Any

from torch.utils.data import DataLoader

from everstep.collectives.torch_private.patches import Undo, replace

Listener = Callable[[DataLoader[Any]], None]

# Each listener, with the thread that it listens to.
_listeners: list[tuple[int, Listener]] = []


def before_loaders_start(listener: Listener) -> Undo:
    """Call `listener` at each `iter(loader)` on this thread, until the result is called."""
    entry = (threading.get_ident(), listener)
    _listeners.append(entry)
    restore = replace(DataLoader, "__iter__", _telling_listeners)

    def undo() -> None:
        restore()
        _listeners.remove(entry)

    return undo


def _telling_listeners(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(original)
    def iterate(loader: DataLoader[Any]) -> Any:
        for thread, listener in tuple(_listeners):
            if thread == threading.get_ident():
                listener(loader)
        return original(loader)

    return iterate
