"""Tells each running Manager before any optimizer of the process steps.

torch has a public hook for that, but walks its hooks without a copy. If each Manager had one, a
Manager that starts or ends would make a step on another thread raise. So all share one hook.
"""

import contextlib
import threading
from collections.abc import Callable

from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from everstep.torch_private.patches import Undo

_listeners: list[Callable[[Optimizer], None]] = []
_registration = contextlib.ExitStack()
_lock = threading.RLock()


def before_optimizer_steps(listener: Callable[[Optimizer], None]) -> Undo:
    """Call `listener` before each step, until the result is called."""
    with _lock:
        if not _listeners:
            _registration.enter_context(register_optimizer_step_pre_hook(_tell_listeners))
        _listeners.append(listener)

    def undo() -> None:
        with _lock:
            _listeners.remove(listener)
            if not _listeners:
                _registration.close()

    return undo


def _tell_listeners(optimizer: Optimizer, *_: object) -> None:
    for listener in tuple(_listeners):
        listener(optimizer)
