"""Protects Lightning's Trainer.

    MemoryCheckpointCallback    in-memory checkpoints; see memory.py
    EverstepStrategy            replica groups; see strategy.py, and the rest of this folder
    FaultToleranceCallback      hang detection, with either or neither; see callback.py

Each is imported when it is first used, so that none brings in the code of the others.
"""

from typing import TYPE_CHECKING

from everstep.lazy_names import lazy_getattr

if TYPE_CHECKING:
    from everstep.integrations.lightning.callback import FaultToleranceCallback
    from everstep.integrations.lightning.memory import MemoryCheckpointCallback
    from everstep.integrations.lightning.strategy import EverstepStrategy

__all__ = ["EverstepStrategy", "FaultToleranceCallback", "MemoryCheckpointCallback"]

__getattr__ = lazy_getattr(
    __name__,
    {
        "FaultToleranceCallback": "callback",
        "MemoryCheckpointCallback": "memory",
        "EverstepStrategy": "strategy",
    },
)
