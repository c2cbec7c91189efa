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

_hooks: list[Callable[[Any], None]] = []


def on_storage_saved(hook: Callable[[Any], None]) -> Undo:
    """Call `hook` on the saving thread, with each storage that torch writes.

    While `on_save` is in use, the hook also gets None for each file of safetensors.
    """
    _register_tagger()
    _hooks.append(hook)
    return lambda: _hooks.remove(hook)


def on_save(hook: Callable[[], None]) -> Undo:
    """Call `hook` on the saving thread, at least once in each save."""
    undo = contextlib.ExitStack()
    undo.callback(on_storage_saved(lambda _: hook()))
    if importlib.util.find_spec("safetensors") is not None:
        module = importlib.import_module("safetensors.torch")
        undo.callback(replace(module, "serialize_file", _reporting))
    return undo.close


@functools.cache
def _register_tagger() -> None:
    torch.serialization.register_package(_PRIORITY, _report, lambda *_: None)


def _report(storage: object) -> None:
    for hook in tuple(_hooks):
        hook(storage)


def _reporting(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        _report(None)
        return function(*args, **kwargs)

    return call
