"""Protects Lightning's Trainer.

    MemoryCheckpointCallback    in-memory checkpoints; see memory.py
    EverstepStrategy            replica groups; see strategy.py, and the rest of this folder
    FaultToleranceCallback      hang detection, with either or neither; see callback.py

Each is imported when it is first used, so that none brings in the code of the others.
"""

lazy from everstep.integrations.lightning.callback import FaultToleranceCallback
lazy from everstep.integrations.lightning.memory import MemoryCheckpointCallback
lazy from everstep.integrations.lightning.strategy import EverstepStrategy

__all__ = ["EverstepStrategy", "FaultToleranceCallback", "MemoryCheckpointCallback"]
