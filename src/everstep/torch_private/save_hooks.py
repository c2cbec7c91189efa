"""Reports that this process saves tensors with torch.

torch has no hook for a save. But it asks each tagger of the public `register_package` for the device
of each storage that it writes, also within `torch.distributed.checkpoint`. A tagger cannot be
removed, so ours stays, and never claims a storage.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch

from everstep.torch_private.patches import Undo

# torch asks its taggers in this order, and its own begin at 10. It cannot sort equal priorities.
_PRIORITY = -7341


_hooks: list[Callable[[Any], None]] = []


def on_storage_saved(hook: Callable[[Any], None]) -> Undo:
    """Call `hook` on the saving thread, with each storage that torch writes."""
    _register_tagger()
    _hooks.append(hook)
    return lambda: _hooks.remove(hook)


@functools.cache
def _register_tagger() -> None:
    torch.serialization.register_package(_PRIORITY, _report, lambda *_: None)


def _report(storage: object) -> None:
    for hook in tuple(_hooks):
        hook(storage)
