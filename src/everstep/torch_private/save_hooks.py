"""Reports that this process saves tensors, with `torch.save` or with safetensors.

torch has no hook for a save. But it asks each tagger of the public `register_package` for the device
of each storage that it writes, also within `torch.distributed.checkpoint`. A tagger cannot be
removed, so ours stays, and never claims a storage.

By then torch has truncated the file. Only a profile function sees a save before that (`before_save`).
"""

import contextlib
import functools
import importlib
import importlib.util
import io
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch

from everstep.torch_private.patches import Undo, replace

# torch asks its taggers in this order, and its own begin at 10. It cannot sort equal priorities.
_PRIORITY = -7341

_SAVING_FUNCTIONS = {
    ("torch.serialization", "save"),
    ("torch.distributed.checkpoint.state_dict_saver", "save"),
    ("safetensors.torch", "save_file"),
}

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


def before_save(hook: Callable[[], None]) -> Undo:
    """Call `hook` before this thread opens a file to save tensors. If it raises, the watch ends.

    This slows down all Python code of the thread, so use it only for a short while.
    """

    def profile(frame: FrameType, event: str, _: object) -> None:
        function = (frame.f_globals.get("__name__"), frame.f_code.co_name)
        is_save = event == "call" and function in _SAVING_FUNCTIONS
        # Pickle saves each tensor into a buffer.
        if is_save and not isinstance(frame.f_locals.get("f"), io.BytesIO):
            hook()

    previous = sys.getprofile()
    sys.setprofile(profile)
    # cProfile leaves an object that is no profile function.
    return lambda: sys.setprofile(previous if callable(previous) else None)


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
