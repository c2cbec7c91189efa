"""Protects Lightning's Trainer.

    MemoryCheckpointCallback    in-memory checkpoints; see memory.py
    EverstepStrategy            replica groups; see strategy.py, and the rest of this folder
    FaultToleranceCallback      hang detection, with either or neither; see callback.py

Each is imported when it is first used, so that none brings in the code of the others.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from everstep.integrations.lightning.callback import FaultToleranceCallback
    from everstep.integrations.lightning.memory import MemoryCheckpointCallback
    from everstep.integrations.lightning.strategy import EverstepStrategy

__all__ = ["EverstepStrategy", "FaultToleranceCallback", "MemoryCheckpointCallback"]

_MODULES = {
    "EverstepStrategy": "everstep.integrations.lightning.strategy",
    "FaultToleranceCallback": "everstep.integrations.lightning.callback",
    "MemoryCheckpointCallback": "everstep.integrations.lightning.memory",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
