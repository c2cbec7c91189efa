"""Reports that this process saves tensors, with `torch.save` or with safetensors.

torch has no hook for a save. But it asks each tagger of the public `register_package` for the device
of each storage that it writes, also within `torch.distributed.checkpoint`. A tagger cannot be
removed, so ours stays, and never claims a storage.
"""

import contextlib
import functools
import importlib
import importlib.util
from collections.abc import Callable
from typing import Any

import torch

from everstep.torch_private.patches import Undo, replace

# torch asks its taggers in this order, and its own begin at 10. It cannot sort equal priorities.
_PRIORITY = -7341

_hooks: list[Callable[[], None]] = []


def on_save(hook: Callable[[], None]) -> Undo:
    """Call `hook` on the saving thread, at least once in each save."""
    _register_tagger()
    undo = contextlib.ExitStack()
    _hooks.append(hook)
    undo.callback(_hooks.remove, hook)
    if importlib.util.find_spec("safetensors") is not None:
        undo.callback(
            replace(importlib.import_module("safetensors.torch"), "serialize_file", _reporting)
        )
    return undo.close


@functools.cache
def _register_tagger() -> None:
    torch.serialization.register_package(_PRIORITY, _report, lambda *_: None)


def _report(_storage: object = None) -> None:
    for hook in tuple(_hooks):
        hook()


def _reporting(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        _report()
        return function(*args, **kwargs)

    return call
